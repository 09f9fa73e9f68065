//! Keeps each domain's record as a secret of the directory. It has no destination, and belongs to a name that no
//! machine can have.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use telegraft_conditions::Subject;
use telegraft_config::settings::AcmeSettings;
use telegraft_directory::{ClusterFeature, MAIN_GROUP, State, command};
use telegraft_proto::internal::{ChangeRules, Command, Rule, RuleKind, directory_command::Body};
use telegraft_server_cluster::machines::DirectoryHandle;
use telegraft_server_controllers::Key;
use telegraft_server_member::host::state::HostState;
use telegraft_server_outside::keys::KeyFile;

use crate::{domains::ordered_domains, record::Record};

/// What the secrets have in the place of a machine's name.
const OWNER: &str = "_acme";
/// How long an empty cluster waits before its first order. `cluster init --from` creates an empty cluster, and only
/// then marks it as a copy, which must not order.
const EMPTY_CLUSTER_DELAY: Duration = Duration::from_secs(30);

/// Reads and writes records.
#[derive(Clone)]
pub struct Store {
    pub host: Arc<HostState>,
    pub directory: DirectoryHandle,
    pub keys: Arc<KeyFile>,
    /// When this host has begun to look after certificates.
    pub started_at: Instant,
}

/// A domain whose certificate the cluster orders.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DomainKey(pub String);

impl Key for DomainKey {
    fn subject(&self) -> Option<Subject> {
        Some(Subject::Domain(self.0.clone()))
    }
}

/// Why the cluster orders no certificates now. `None` if it may order.
pub fn ordering_obstacle(state: &State) -> Option<&'static str> {
    if state.holds_new_machines {
        Some("this cluster is a copy, and orders none before its release")
    } else if !state.supports(ClusterFeature::AcmeChallenges) {
        Some("the cluster orders none before all hosts run this version")
    } else {
        None
    }
}

/// The secrets of all domains.
pub fn secrets(state: &State) -> impl Iterator<Item = &Rule> {
    state.rules_for_operators(RuleKind::Secret, Some(OWNER)).into_iter().filter(|secret| secret.machines == OWNER)
}

/// The secret of a domain.
pub fn secret<'s>(state: &'s State, domain: &str) -> Option<&'s Rule> {
    secrets(state).find(|secret| secret.name == domain)
}

impl Store {
    pub fn settings(&self) -> AcmeSettings {
        self.host.live_settings().tls.acme.clone()
    }

    pub fn domains(&self) -> Vec<DomainKey> {
        ordered_domains(&self.host).into_iter().map(DomainKey).collect()
    }

    /// Whether the cluster is still empty, and within its [delay](EMPTY_CLUSTER_DELAY).
    pub fn delays_first_order(&self, state: &State) -> bool {
        let is_empty = state.last_group <= MAIN_GROUP && secrets(state).next().is_none();
        is_empty && self.started_at.elapsed() < EMPTY_CLUSTER_DELAY
    }

    pub fn now_s(&self) -> u64 {
        self.host.clock.now_us() / 1_000_000
    }

    /// The directory's state, as a majority confirms it.
    pub async fn current_state(&self) -> Result<Arc<State>> {
        let state = self.directory.current_state(self.directory.replica.writes.deadline(None)).await?;
        // Without the newest keys, storing a record could undo `telegraft secret reencrypt`. If the file is broken, its
        // earlier keys stay in use.
        let _ = self.keys.reload().await;
        Ok(state)
    }

    /// The record in a secret; an empty one if there is none.
    pub fn decrypt_record(&self, secret: Option<&Rule>) -> Result<Record> {
        let Some(secret) = secret else { return Ok(Record::default()) };
        // The parser's errors may quote a key.
        self.keys.current().decrypt(secret).and_then(|text| serde_json::from_str(&text).ok()).with_context(|| {
            let Rule { name, key_id, .. } = secret;
            format!(
                "this host cannot read its secret, which needs the key {key_id} in `secrets.key_file`. If that is lost, \
                 `telegraft secret remove {name} --machine {OWNER}` has the cluster order another"
            )
        })
    }

    /// The command that stores a record, unless the domain's secret in `state` has changed.
    pub fn put_command(&self, state: &State, domain: &str, record: &Record) -> Result<Command> {
        let set_us = self.host.clock.now_us();
        let rule = Rule { machines: OWNER.to_owned(), name: domain.to_owned(), set_us, ..Rule::default() };
        Ok(command(Body::ChangeRules(ChangeRules {
            kind: RuleKind::Secret.into(),
            machines: OWNER.to_owned(),
            put: vec![self.keys.current().seal(rule, &serde_json::to_string(record)?)?],
            replaces: secret(state, domain).map(|old| old.encrypted.clone()),
            ..ChangeRules::default()
        })))
    }

    /// Stores the progress of an attempt, through whichever host leads. Returns `false` if a later attempt has begun,
    /// or if the secret was removed.
    pub async fn update(&self, domain: &str, record: &Record) -> Result<bool> {
        let state = self.current_state().await?;
        let writes = &self.directory.replica.writes;
        if self.decrypt_record(secret(&state, domain))?.began_s != record.began_s {
            return Ok(false);
        }
        writes.submit(self.put_command(&state, domain, record)?, writes.deadline(None)).await?;
        Ok(true)
    }

    /// Has all hosts answer a challenge.
    pub async fn publish_challenge(&self, domain: &str, record: &Record, digest: [u8; 32]) -> Result<()> {
        let record = Record { challenge: Some(digest), ..record.clone() };
        ensure!(self.update(domain, &record).await?, "another attempt has begun");
        Ok(())
    }
}
