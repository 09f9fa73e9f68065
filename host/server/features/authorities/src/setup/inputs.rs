//! What a host with managed certificates finds when it starts: its settings, and the files that they name.

use std::{path::Path, sync::Arc};

use anyhow::Context as _;
use telegraft_config::{
    managed::{HostCredentials, SecretKeys},
    settings::Settings,
};
use telegraft_server_outside::keys::KeyFile;

use super::admin_folder::AdminFolder;
use crate::credentials::OwnCredentials;

/// The handles that both kinds of start need. All methods block.
pub(super) struct Inputs {
    pub(super) settings: Arc<Settings>,
    pub(super) own: Arc<OwnCredentials>,
    pub(super) keys: Arc<KeyFile>,
}

fn if_set(path: &Path) -> Option<&Path> {
    if path.as_os_str().is_empty() { None } else { Some(path) }
}

/// Whether there is a file, or something that cannot be examined and may be one.
pub(super) fn may_exist(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

impl Inputs {
    /// The folder of `--create`.
    pub(super) fn admin_folder(&self) -> Option<AdminFolder<'_>> {
        if_set(&self.settings.create).map(AdminFolder)
    }

    /// The file of `--recovery-file`.
    pub(super) fn recovery_file(&self) -> Option<&Path> {
        if_set(&self.settings.recovery_file)
    }

    /// The keys of secrets that the host uses.
    pub(super) fn read_keys(&self) -> anyhow::Result<SecretKeys> {
        let keys = self.keys.read_text().and_then(|text| SecretKeys::from_key_file(&text));
        keys.with_context(|| format!("{} cannot be used", self.settings.secrets.key_file.display()))
    }

    /// The keys of secrets that `--create` takes instead of new ones: those of the operator's file, or those of the
    /// attempt that `is_repeated`. Each new key would leave a file, and a supervisor repeats a failing start without end.
    pub(super) fn read_keys_to_keep(&self, is_repeated: bool) -> anyhow::Result<Option<SecretKeys>> {
        let has_operators_file = self.settings.secrets.key_file != self.own.folder.key_file();
        if has_operators_file || is_repeated { self.read_keys().map(Some) } else { Ok(None) }
    }

    /// The credentials in the folder. Fails if they or their keys of secrets are damaged.
    pub(super) fn read_credentials(&self) -> anyhow::Result<Option<HostCredentials>> {
        let Some(credentials) = self.own.folder.read()? else { return Ok(None) };
        self.read_keys()?;
        Ok(Some(credentials))
    }
}
