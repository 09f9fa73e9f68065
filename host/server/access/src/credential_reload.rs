//! The controller that reads the files with the admin token, the issuers' keys and the keys of secrets again. It also
//! keeps the fingerprints current by which hosts compare these keys.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::Context as _;
use serde_json::Value;
use telegraft_conditions::{Subject, kinds::security::CREDENTIAL_FILE_UNUSABLE};
use telegraft_ports::overdue::{self, WaitKind};
use telegraft_server_controllers::{Cancellation, Controller, Key, Next, Progress, Scope, Spec};
use telegraft_server_member::host::{
    fingerprints::fingerprint,
    shared_keys::{JWT_KEYS_FILE, SECRETS_KEY_FILE},
    state::HostState,
};
use telegraft_server_outside::keys::KeyFile;
use tokio::task::spawn_blocking;

use crate::{credential_files::WatchedFile, jwt::Keys, test_users::Grants};

/// Interval at which the files are read.
const INTERVAL: Duration = Duration::from_secs(1);

/// One file that is read again.
#[derive(Clone)]
pub(crate) enum CredentialFile {
    AdminToken(Arc<WatchedFile<[u8; 32]>>),
    IssuerKeys(Arc<WatchedFile<Keys>>),
    SecretKeys(Arc<KeyFile>),
    TestUsers(Arc<WatchedFile<Grants>>),
}

impl CredentialFile {
    /// The configuration key that names the file, if one does.
    fn setting(&self) -> Option<&'static str> {
        match self {
            Self::AdminToken(file) => Some(file.key()),
            Self::IssuerKeys(file) => Some(file.key()),
            Self::SecretKeys(_) => Some(SECRETS_KEY_FILE),
            Self::TestUsers(_) => None,
        }
    }

    /// Reads the file again. Blocks its thread.
    fn reload(&self) -> anyhow::Result<()> {
        let _wait = overdue::begin(WaitKind::KeyFiles);
        match self {
            Self::AdminToken(file) => file.reload(),
            Self::IssuerKeys(file) => file.reload(),
            Self::SecretKeys(file) => file.read(),
            Self::TestUsers(file) => file.reload(),
        }
    }
}

/// A file, by its position in the list. Several issuers' files have the same setting.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileKey {
    position: usize,
    setting: Option<&'static str>,
}

impl Key for FileKey {
    fn subject(&self) -> Option<Subject> {
        self.setting.map(|setting| Subject::Setting(setting.to_owned()))
    }
}

/// Reloads one file in each step.
pub(crate) struct CredentialReload {
    files: Vec<CredentialFile>,
    /// Unset while the host waits to become a member. It needs its admin token even then.
    host: OnceLock<Arc<HostState>>,
}

impl CredentialReload {
    pub(crate) fn new(files: Vec<CredentialFile>) -> Arc<Self> {
        Arc::new(Self { files, host: OnceLock::new() })
    }

    /// From now on, keeps the host's fingerprints of the files current.
    pub(crate) fn share_fingerprints(&self, host: &Arc<HostState>) {
        self.host.get_or_init(|| host.clone());
        self.update_secrets_fingerprints();
        self.update_issuers_fingerprint();
    }

    /// The ids of the keys are no secret: the directory stores them too.
    fn update_secrets_fingerprints(&self) {
        let Some(host) = self.host.get() else { return };
        let mut fingerprints = Vec::new();
        for file in &self.files {
            if let CredentialFile::SecretKeys(file) = file {
                fingerprints.extend(file.current().ids().map(|id| fingerprint(&id.into())));
            }
        }
        if fingerprints.is_empty() {
            // A host without a key differs from one that has some.
            fingerprints.push(fingerprint(&Value::Null));
        }
        host.fingerprints.set_file(SECRETS_KEY_FILE, &fingerprints);
    }

    /// A host that fetches all of its issuers' keys has no such fingerprint.
    fn update_issuers_fingerprint(&self) {
        let Some(host) = self.host.get() else { return };
        let mut key_sets = Vec::new();
        for file in &self.files {
            if let CredentialFile::IssuerKeys(file) = file {
                key_sets.extend(file.with_text(|text| serde_json::from_str::<Value>(text).ok()));
            }
        }
        if !key_sets.is_empty() {
            host.fingerprints.set_file(JWT_KEYS_FILE, &[fingerprint(&key_sets.into())]);
        }
    }
}

impl Controller for CredentialReload {
    type Key = FileKey;

    fn spec(&self) -> Spec {
        let spec = Spec::new("credential_files", Scope::Host)
            .concurrency(self.files.len())
            .cancellation(Cancellation::Never)
            .retry_pause_max(INTERVAL)
            .tolerated_failures(0)
            .fails_as(&CREDENTIAL_FILE_UNUSABLE);
        if self.files.is_empty() { spec } else { spec.scan_every(INTERVAL) }
    }

    fn keys(&self) -> Vec<FileKey> {
        self.files.iter().enumerate().map(|(position, file)| FileKey { position, setting: file.setting() }).collect()
    }

    async fn reconcile(&self, key: &FileKey, _: &Progress) -> anyhow::Result<Next> {
        let file = self.files[key.position].clone();
        spawn_blocking(move || file.reload()).await?.context("the file's earlier content stays valid")?;
        match self.files[key.position] {
            CredentialFile::AdminToken(_) | CredentialFile::TestUsers(_) => {}
            CredentialFile::IssuerKeys(_) => self.update_issuers_fingerprint(),
            CredentialFile::SecretKeys(_) => self.update_secrets_fingerprints(),
        }
        Ok(Next::AtNextScan)
    }
}
