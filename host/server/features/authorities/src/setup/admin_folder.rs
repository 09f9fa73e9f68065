//! The folder that `serve --create` fills for the operator. The recovery file is written last, so a folder that has it is
//! complete, and is never written again.

use std::{
    fs::{self, File, TryLockError},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use telegraft_config::managed::{RecoveryFile, TokenSecret, private_files};
use toml::{Table, Value};

use super::mistake::mistake;

/// The first lines of the profile.
const PROFILE_HEADER: &str = "\
# The profile of a Telegraft cluster's first admin. Use it with --profile FILE or TELEGRAFT_PROFILE.
# Whoever can read this file can use its token, so keep it out of version control.
";

/// The folder with the operator's files.
pub(super) struct AdminFolder<'a>(pub(super) &'a Path);

impl AdminFolder<'_> {
    pub(super) fn profile(&self) -> PathBuf {
        self.0.join("profile.toml")
    }

    pub(super) fn recovery_file(&self) -> PathBuf {
        self.0.join("recovery.toml")
    }

    /// Creates the folder, and keeps other hosts from writing it until the result is dropped. Blocks.
    pub(super) fn lock(&self, data_dir: &Path) -> anyhow::Result<File> {
        let folder = private_files::open_folder(self.0)?;
        let opened = folder.metadata()?;
        // This host has the lock of its data folder already.
        if fs::metadata(data_dir).is_ok_and(|data| data.dev() == opened.dev() && data.ino() == opened.ino()) {
            return Ok(folder);
        }
        match folder.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(self.taken_by_another_host()),
            // Some network file systems cannot lock folders.
            Err(TryLockError::Error(error)) => tracing::warn!(%error, "{} cannot be locked", self.0.display()),
        }
        Ok(folder)
    }

    /// The error of a host that was started with the same folder as another, at the same time.
    pub(super) fn taken_by_another_host(&self) -> anyhow::Error {
        mistake(format!(
            "another host is creating a cluster with {}, so this one creates none. To join that cluster, start this host \
             with `--join` and a token from `telegraft cluster invite`. For another cluster, name a new folder",
            self.0.display()
        ))
    }

    /// Writes all files. `client_address` is this host's. Blocks.
    pub(super) fn write(
        &self,
        recovery: &RecoveryFile,
        admin_token: &TokenSecret,
        client_address: &str,
    ) -> anyhow::Result<()> {
        let ca = recovery.client_authority.ca();
        let mut profile = Table::new();
        profile.insert("hosts".to_owned(), Value::Array(vec![Value::from(client_address)]));
        profile.insert("ca".to_owned(), Value::from(ca));
        profile.insert("token".to_owned(), Value::from(admin_token.expose()));
        private_files::replace(&self.profile(), &format!("{PROFILE_HEADER}{}", toml::to_string(&profile)?))?;
        private_files::replace_public(&self.0.join("ca.pem"), ca)?;
        recovery.write_new(&self.recovery_file())
    }

    /// Tells the operator what the folder has.
    pub(super) fn log_files(&self) {
        let profile = self.profile();
        tracing::info!("wrote {}: the admin's profile, with which commands reach the cluster", profile.display());
        tracing::info!("wrote {}: the CA that applications must trust", self.0.join("ca.pem").display());
        tracing::info!(
            "wrote {}: with it and the backups, a lost cluster comes back. Keep it safe, and away from the hosts",
            self.recovery_file().display()
        );
    }
}
