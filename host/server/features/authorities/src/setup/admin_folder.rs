//! The folder that `serve --create` fills for the operator. The recovery file is written last, so a folder that has it is
//! complete, and is never written again.

use std::path::{Path, PathBuf};

use telegraft_config::managed::{RecoveryFile, TokenSecret, private_files};
use toml::{Table, Value};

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
        private_files::replace(&self.0.join("ca.pem"), ca)?;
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
