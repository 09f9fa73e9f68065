//! How a host whose log is damaged becomes its own successor: it asks the cluster to remove it (`claims`), and only
//! then sets its data aside, and joins as a new host.
//!
//! No file may be open for that. So the process that finds the damage notes it in the file `identity`, and ends with
//! [`Restart`]. The note counts for one start, because an operator may have removed the cause before the next. A host
//! that can still serve does so until the cluster is ready to do without it.
//!
//! A host takes the same way if it starts with the data of a member that the cluster has replaced by itself, as when a
//! disk returns after the host has booted without it.

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{bail, ensure};
use parking_lot::Mutex;
use telegraft_directory::{ClusterFeature, Directory, State, planner::replica_bytes};
use telegraft_log::OpenError;
use telegraft_ports::chain;
use telegraft_proto::internal::{HostClaim, JoinRequest, join_reply::Verdict};
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::{
    folder::{
        identity::{FoundDamage, Identity},
        subfolders,
    },
    host::state::HostState,
};
use telegraft_server_replica::{
    integrity::forks,
    start::{DIRECTORY_FOLDER, LOG_FOLDER, MACHINES_FOLDER},
};
use tokio::{sync::watch, task::spawn_blocking};

use super::{
    join_request::Candidate,
    joining::{Restart, own_record},
    newcomer::Newcomer,
    recovery::{ASIDE_FOLDER_PREFIX, OldData},
};
use crate::machines::{Machines, ReplicaStorage, RunningMachines};

/// Interval at which a host that runs looks for damage, and repeats its claim.
const INTERVAL: Duration = Duration::from_secs(2);
/// Pause between the claims of a host that does not run.
const PAUSE: Duration = Duration::from_millis(500);
/// How long a host that could still serve stays away for its removal. Longer than the cluster's check may take.
const ABSENCE_MAX: Duration = Duration::from_secs(25);
/// Why a host sets its data aside if the cluster has replaced it meanwhile.
const RETURNED_LATE: &str = "its data was missing for too long";

/// Turns the error of a start into [`Restart`] if the log is damaged or missing, and the cluster may replace this host.
pub fn after_failed_start(host: &HostState, identity: &Identity, error: anyhow::Error) -> anyhow::Error {
    let data_dir = &host.settings.data_dir;
    let reason = if error.chain().any(|cause| matches!(cause.downcast_ref(), Some(OpenError::Corrupt { .. }))) {
        "its log is damaged"
    } else if identity.has_log && subfolders::is_absent(data_dir, LOG_FOLDER) {
        "its log is missing"
    } else {
        return error;
    };
    let state = Some(host.directory.current()).filter(|state| !state.hosts.is_empty());
    let state = state.or_else(|| stored_directory(data_dir));
    let hosts = other_peer_addresses(host, state.as_deref());
    if hosts.is_empty() || identity.recovery.is_some() {
        return error;
    }
    let damage = FoundDamage { reason: reason.to_owned(), start_error: Some(chain(&*error)), hosts };
    match check_folder_is_replaceable(host).and_then(|()| record_damage(data_dir, Some(damage))) {
        Ok(()) => Restart.into(),
        Err(why) => {
            tracing::warn!("this host is not replaced automatically: {}", chain(&*why));
            error
        }
    }
}

/// Starts the controller that finds out when this running host must be replaced, and the cluster agrees. That is so if
/// its log is damaged, or its member was removed.
pub fn start_controller(machines: &Machines) -> ReplacementDue {
    let (is_due, receiver) = watch::channel(false);
    machines.controllers.start(ReplacementWatch {
        host: machines.host.clone(),
        running: machines.running.clone(),
        storage: machines.storage.clone(),
        logged_obstacle: Mutex::default(),
        is_due,
    });
    ReplacementDue(receiver)
}

/// Tells when a running host is to be replaced.
pub struct ReplacementDue(watch::Receiver<bool>);

impl ReplacementDue {
    /// When this returns, the damage is noted for the next start, and the caller must stop the host and start it again.
    pub async fn wait(&self) {
        if self.0.clone().wait_for(|is_due| *is_due).await.is_err() {
            // The controller has ended, because the host is stopping.
            std::future::pending().await
        }
    }
}

/// Looks for damage, and claims the host's replacement while there is some.
struct ReplacementWatch {
    host: Arc<HostState>,
    running: Arc<RunningMachines>,
    storage: ReplicaStorage,
    /// Why the host was not replaced at the last attempt. Empty before the first.
    logged_obstacle: Mutex<String>,
    is_due: watch::Sender<bool>,
}

impl Controller for ReplacementWatch {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("host_replacement", Scope::Host).scan_every(INTERVAL).cancellation(Cancellation::Never)
    }

    fn scan_stretch(&self) -> u32 {
        if self.logged_obstacle.lock().is_empty() { self.running.scan_stretch() } else { 1 }
    }

    fn keys(&self) -> Vec<()> {
        if *self.is_due.borrow() || self.host.leading.is_stopping() { Vec::new() } else { vec![()] }
    }

    async fn reconcile(&self, _key: &(), _progress: &Progress) -> anyhow::Result<Next> {
        let removal = self.host.removal_message();
        let reason =
            if removal.is_some() { Some(RETURNED_LATE.to_owned()) } else { self.storage.describe_log_damage().await };
        let Some(reason) = reason else { return Ok(Next::AtNextScan) };
        // An obstacle is no failure of this controller. The host waits for `heal.after` or for an operator, and the
        // damage has a condition of its own.
        match self.claim_replacement(reason).await {
            Ok(()) => self.is_due.send_modify(|is_due| *is_due = true),
            Err(obstacle) => self.log_if_new(chain(&*obstacle), removal),
        }
        Ok(Next::AtNextScan)
    }
}

impl ReplacementWatch {
    /// Asks the cluster to replace this host, and notes the damage for the next start if it agrees.
    async fn claim_replacement(&self, reason: String) -> anyhow::Result<()> {
        let host = &self.host;
        let hosts = other_peer_addresses(host, Some(&host.directory.current()));
        let damage = FoundDamage { reason, start_error: None, hosts };
        let checked = host.clone();
        let data_dir = host.settings.data_dir.clone();
        spawn_blocking(move || check_folder_is_replaceable(&checked)).await??;
        // The old data stays on this disk, and a successor without space would have fewer replicas than this host.
        let bytes: u64 = self.running.all().iter().map(|machine| machine.reader.data_bytes()).sum();
        let room = host.space.free_bytes().saturating_sub(host.settings.disk.free_min);
        ensure!(
            room > replica_bytes(bytes),
            "its disk has no space for new copies of its machines beside the old ones"
        );
        let verdict = send_claim(host, &damage, true).await.map_err(anyhow::Error::msg)?;
        ensure!(verdict != Verdict::NeedsOperator, "only an operator can replace it");
        spawn_blocking(move || record_damage(&data_dir, Some(damage))).await?
    }

    fn log_if_new(&self, obstacle: String, removal: Option<String>) {
        let mut logged_obstacle = self.logged_obstacle.lock();
        if obstacle == *logged_obstacle {
            return;
        }
        match removal {
            Some(removal) => tracing::error!("{removal}. It does not join again by itself: {obstacle}"),
            None => tracing::warn!("this host has a damaged log: {obstacle}"),
        }
        *logged_obstacle = obstacle;
    }
}

/// Waits until the cluster has removed this host, and sets its data aside. Afterward the host must start again: as a
/// new one, or as it was if it can run after all.
///
/// # Errors
///
/// Fails if the host cannot start and needs an operator, or if its data folder cannot be changed.
pub async fn await_removal_and_set_aside(
    host: &HostState,
    damage: FoundDamage,
    newcomer: &Newcomer,
) -> anyhow::Result<()> {
    let data_dir = &host.settings.data_dir;
    let started_at = Instant::now();
    record_damage(data_dir, None)?;
    let has_log = || !subfolders::is_absent(data_dir, LOG_FOLDER);
    let had_log = has_log();
    let problem = damage.start_error.as_ref().unwrap_or(&damage.reason);
    let report = |why: &str| {
        let text = format!("this host waits to be replaced ({why}): {problem}");
        if newcomer.set_wait_reason(text.clone()) {
            tracing::error!("{text}");
        }
    };
    report("it is asking the others");
    loop {
        let answer = send_claim(host, &damage, false).await;
        ensure!(Identity::read(data_dir)?.is_some_and(|now| now.folder_id == host.folder_id), "its data was moved");
        match answer {
            Ok(Verdict::Removed) => break,
            // The missing log is back, as when its disk was mounted late.
            _ if !had_log && has_log() => return Ok(()),
            // The cluster will not remove this host by itself, and the host cannot run as it is.
            Ok(_) if damage.start_error.is_some() => bail!("{problem}"),
            // A host that cannot run has nothing better to do than to wait. One that could serve waits only for a
            // while.
            Err(why) if damage.start_error.is_some() || started_at.elapsed() < ABSENCE_MAX => report(&why),
            Ok(_) | Err(_) => return Ok(()),
        }
        tokio::time::sleep(PAUSE).await;
    }
    let aside = OldData::for_member(&host.member, data_dir).set_aside()?;
    tracing::warn!(
        "host {} was removed because {}, and joins as a new host. Check the disk, and remove {} when everything works",
        host.id(),
        damage.reason,
        aside.display()
    );
    Identity { join: damage.hosts, ..Identity::new() }.write(data_dir)
}

/// Makes the claim to all other hosts. Returns the verdict, or what the host waits for.
async fn send_claim(host: &HostState, damage: &FoundDamage, runs: bool) -> Result<Verdict, String> {
    let request = JoinRequest {
        host: Some(own_record(&host.settings, &host.address, host.folder_id)),
        // With an empty timing, hosts of a release without claims refuse the request, instead of taking it for one to
        // join.
        timing: String::new(),
        cluster_id: host.member.cluster_id.to_string(),
        claim: Some(HostClaim { reason: damage.reason.clone(), runs }),
    };
    let mut calls = Vec::new();
    for candidate in damage.hosts.iter().filter_map(|address| Candidate::new(address, &host.ports.peer).ok()) {
        let request = &request;
        calls.push(async move { candidate.ask(request).await });
    }
    let answers = futures::future::join_all(calls).await;
    let verdict = answers.iter().flatten().map(|reply| reply.verdict()).max();
    let refusal = answers.into_iter().filter_map(Result::err).max_by_key(|refusal| refusal.is_member);
    match (verdict, refusal) {
        (Some(verdict @ (Verdict::Stop | Verdict::Removed)), _) => Ok(verdict),
        // A host that asks for an operator may have an outdated directory.
        (_, Some(refusal)) if refusal.is_member == Some(true) => Err(refusal.why),
        (None, Some(_)) => Err("no other member can be reached".to_owned()),
        _ => Ok(Verdict::NeedsOperator),
    }
}

/// The peer addresses of the hosts that could replace this one.
fn other_peer_addresses(host: &HostState, directory: Option<&State>) -> Vec<String> {
    let mut all: Vec<&String> = match directory {
        Some(state) if !state.supports(ClusterFeature::Healing) => Vec::new(),
        Some(state) => state.present_hosts().filter(|it| it.id != host.id()).map(|it| &it.peer_address).collect(),
        None => {
            let listed = host.member.hosts.iter().chain(&host.settings.hosts);
            listed.map(|it| &it.peer).chain(&host.settings.join).collect()
        }
    };
    all.sort_unstable();
    all.dedup();
    all.into_iter().filter(|address| **address != host.address.peer).cloned().collect()
}

/// The state in the directory's file, if that is intact. The directory must not be open.
pub fn stored_directory(data_dir: &Path) -> Option<Arc<State>> {
    let folder = data_dir.join(DIRECTORY_FOLDER);
    let (sender, receiver) = std::sync::mpsc::channel();
    fs::metadata(Directory::file(&folder)).ok().filter(|file| file.len() > 0)?;
    Directory::open(&folder, move |state| drop(sender.send(Arc::new(state.clone())))).ok()?;
    receiver.try_recv().ok().filter(|state| !state.hosts.is_empty())
}

/// Refuses a data folder that an operator must look at.
fn check_folder_is_replaceable(host: &HostState) -> anyhow::Result<()> {
    let data_dir = &host.settings.data_dir;
    // An attempt to fill this folder may have been interrupted.
    let own = format!("{ASIDE_FOLDER_PREFIX}{}", host.id());
    for file in fs::read_dir(data_dir)? {
        let file = file?;
        let name = file.file_name().to_string_lossy().into_owned();
        let path = file.path();
        ensure!(
            !name.starts_with(ASIDE_FOLDER_PREFIX) || name == own,
            "it was replaced before, so its disk may be faulty. If it is not, remove {}",
            path.display()
        );
        ensure!(!name.starts_with(forks::RECORD_PREFIX), "a log has forked, and may have writes that the others lack");
        if [LOG_FOLDER, DIRECTORY_FOLDER, MACHINES_FOLDER].contains(&&*name) {
            let is_elsewhere = path.is_symlink() || subfolders::is_mount_point(data_dir, &name);
            ensure!(!is_elsewhere, "{} is a link or a mount point", path.display());
        }
    }
    Ok(())
}

/// Sets the note for the next start. This also shows that the disk can still be written.
fn record_damage(data_dir: &Path, damage: Option<FoundDamage>) -> anyhow::Result<()> {
    let Some(identity) = Identity::read(data_dir)? else { bail!("the file `identity` is gone") };
    Identity { damage, ..identity }.write(data_dir)
}

#[cfg(test)]
mod tests {
    use telegraft_config::settings::Settings;

    use super::*;

    #[tokio::test]
    async fn a_fork_and_an_earlier_replacement_need_an_operator_but_an_interrupted_one_does_not() {
        for (name, is_accepted) in [(forks::RECORD_PREFIX, false), ("replaced-7", false), ("replaced-1", true)] {
            let folder = tempfile::tempdir().unwrap();
            fs::create_dir(folder.path().join(name)).unwrap();
            let host =
                HostState::standalone_for_tests(Settings { data_dir: folder.path().to_owned(), ..Settings::default() });
            assert_eq!(check_folder_is_replaceable(&host).is_ok(), is_accepted, "{name}");
        }
    }
}
