//! The revisions of projects: queries over them, and which of them the cluster keeps, with their modules and pages.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::Digest;
use telegraft_proto::{
    internal::{RevisionRecord, RevisionRun},
    v1::{Deployment, Revision, RevisionProgress, revision::Kind, revision_progress::State as RevisionState},
};

use crate::state::State;

/// Maximum size of a revision, in bytes. A restore has two of them and their project in one entry, of at most 1 MiB.
pub const REVISION_BYTES_MAX: usize = 360 << 10;

/// Size of all revisions beyond which a project keeps only those that it needs, in bytes. Each host has them in memory.
pub(crate) const ALL_REVISIONS_BYTES_MAX: usize = 32 << 20;
/// Number of a project's newest revisions that are kept.
const KEPT_REVISIONS: usize = 10;
/// Number of the newest revisions that are kept under `telegraft dev`, where each edit brings a new module.
const KEPT_DEV_REVISIONS: usize = 3;

/// The revision in a record.
pub(crate) fn decode_revision(record: &RevisionRecord) -> Revision {
    Revision::decode(record.revision.clone()).unwrap_or_default()
}

pub(crate) fn deployment_of(revision: &Revision) -> Option<&Deployment> {
    revision.manifest.as_ref()?.deployment.as_ref()
}

/// The modules and the page of a revision.
pub(crate) fn file_digests(revision: &Revision) -> BTreeSet<Digest> {
    let named = deployment_of(revision)
        .into_iter()
        .flat_map(|deployment| deployment.modules.iter().map(|module| &module.digest).chain([&deployment.page]));
    named.filter_map(|digest| digest.parse().ok()).collect()
}

/// The progress of a revision that needs no driver.
pub(crate) fn done_progress() -> RevisionProgress {
    RevisionProgress { state: RevisionState::Done.into(), ..RevisionProgress::default() }
}

pub(crate) fn is_done(revision: &Revision) -> bool {
    revision.progress.as_ref().is_some_and(|progress| progress.state() == RevisionState::Done)
}

/// Whether a revision describes all of its project, including settings, secrets and limits. A recorded revision knows
/// only modules, routes and the page. So does a rollback from or to a recorded one, which is recognized by modules that
/// have nothing but a digest.
#[must_use]
pub fn has_full_manifest(revision: &Revision) -> bool {
    let machines = revision.manifest.iter().flat_map(|manifest| &manifest.machines);
    let mut modules = machines.filter_map(|one| one.module.as_ref());
    match revision.kind() {
        Kind::Recorded => false,
        Kind::Rollback => modules.all(|module| !module.name.is_empty() || !module.source.is_empty()),
        _ => true,
    }
}

impl State {
    /// The revisions that are kept of a project, the newest first.
    #[must_use]
    pub fn revisions(&self, project: &str) -> Vec<Revision> {
        self.revision_records(project).into_iter().map(decode_revision).collect()
    }

    /// Finds a revision that is kept.
    #[must_use]
    pub fn revision(&self, project: &str, number: u64) -> Option<Revision> {
        self.revision_record(project, number).map(decode_revision)
    }

    /// The revisions that are being deployed; at most one of each project.
    pub fn running_revisions(&self) -> impl Iterator<Item = &RevisionRecord> {
        self.revisions.values().map(Arc::as_ref).filter(|record| record.run.is_some())
    }

    /// Whether a revision is being deployed.
    #[must_use]
    pub fn is_running(&self, project: &str, number: u64) -> bool {
        self.revision_record(project, number).is_some_and(|record| record.run.is_some())
    }

    /// The revisions that are done, and still have to reach some machines; at most one of each project.
    pub fn owing_revisions(&self) -> impl Iterator<Item = &RevisionRecord> {
        self.revisions.values().map(Arc::as_ref).filter(|record| record.catch_up.is_some())
    }

    /// Whether a revision is done, and still has to reach some machines.
    #[must_use]
    pub fn is_owing(&self, project: &str, number: u64) -> bool {
        self.revision_record(project, number).is_some_and(|record| record.catch_up.is_some())
    }

    /// Whether the directory still accepts the steps of a revision: it is running, or owes machines.
    #[must_use]
    pub fn accepts_steps_of(&self, project: &str, number: u64) -> bool {
        self.is_running(project, number) || self.is_owing(project, number)
    }

    pub(crate) fn revision_record(&self, project: &str, number: u64) -> Option<&RevisionRecord> {
        self.revisions.get(&(project.to_owned(), number)).map(Arc::as_ref)
    }

    fn revision_records(&self, project: &str) -> Vec<&RevisionRecord> {
        let own = self.revisions.range((project.to_owned(), 0)..=(project.to_owned(), u64::MAX));
        let mut records: Vec<_> = own.map(|(_, record)| &**record).collect();
        records.reverse();
        records
    }

    /// The number of a project's newest revision; 0 if it has none.
    #[must_use]
    pub fn last_revision(&self, project: &str) -> u64 {
        self.revision_records(project).first().map_or(0, |record| record.number)
    }

    pub(crate) fn revisions_bytes(&self) -> usize {
        self.revisions.values().map(|record| record.encoded_len()).sum()
    }

    /// Stores a revision, and keeps those of its files that the cluster has. An earlier revision stops owing its
    /// machines.
    pub(crate) fn add_revision(&mut self, project: &str, revision: &Revision, run: Option<RevisionRun>) {
        let superseded = self.owing_revisions().find(|record| record.project == project).cloned();
        if let Some(superseded) = superseded {
            self.put_revision(RevisionRecord { catch_up: None, ..superseded });
        }
        let claimed = file_digests(revision).into_iter().filter(|digest| self.claim_module(&digest.0).is_ok());
        let files = claimed.map(|digest| Bytes::copy_from_slice(&digest.0)).collect();
        let project = project.to_owned();
        let number = revision.number;
        let revision = revision.encode_to_vec().into();
        self.put_revision(RevisionRecord { project, number, revision, files, run, catch_up: None });
    }

    pub(crate) fn put_revision(&mut self, record: RevisionRecord) {
        self.revisions.insert((record.project.clone(), record.number), Arc::new(record));
    }

    pub(crate) fn drop_revisions(&mut self, project: &str) {
        for revision in self.revisions(project) {
            self.revisions.remove(&(project.to_owned(), revision.number));
        }
    }

    /// Removes a project's old revisions. Some are kept regardless of their age, so that even after many failures a
    /// plan finds what was last deployed, and a rollback finds its target.
    pub(crate) fn prune_revisions(&mut self, project: &str) {
        let all = self.revisions(project);
        let served = self.project(project).map_or(0, |record| record.revision);
        let finished = || all.iter().filter(|one| is_done(one));
        // The newest, the served and the newest finished revision are needed, each with the target of its rollback.
        let starts = [all.first(), all.iter().find(|one| one.number == served), finished().next()];
        let mut needed: BTreeSet<u64> = starts.into_iter().flatten().flat_map(|one| [one.number, one.before]).collect();
        needed.extend(finished().find(|one| one.kind() != Kind::Rollback).map(|one| one.number));
        needed.extend(all.first().map(|newest| newest.origin));
        let is_full = self.revisions_bytes() > ALL_REVISIONS_BYTES_MAX;
        for (age, one) in all.iter().enumerate().filter(|(_, one)| !needed.contains(&one.number)) {
            let kept_count = if one.for_dev { KEPT_DEV_REVISIONS } else { KEPT_REVISIONS };
            if is_full || age >= kept_count {
                self.revisions.remove(&(project.to_owned(), one.number));
            }
        }
    }
}
