//! The credentials with which a cluster gets managed certificates, before its directory has them.

use std::{path::Path, time::SystemTime};

use telegraft_config::{
    managed::{Founding, FoundingToken, HostCredentials, RecoveryFile, SecretKeys, TOKEN_PREFIX, TokenSecret},
    tls::pem::Pem,
};
use telegraft_directory::RECOVERY_TOKEN;
use telegraft_server_cluster::membership::joining::own_address;

use super::{
    admin_folder::AdminFolder,
    mistake::{as_mistake, mistake},
};
use crate::{credentials::OwnCredentials, store::key_ids};

/// The name of the token in the first profile.
const ADMIN_TOKEN: &str = "admin";

/// What a host stores when it creates a cluster.
pub(super) struct Foundation {
    pub(super) credentials: HostCredentials,
    pub(super) keys: SecretKeys,
    /// The cluster's name. Empty if the settings decide.
    pub(super) cluster: String,
}

/// What a running cluster keeps when it moves to managed certificates.
pub(super) struct Move {
    pub(super) cluster: String,
    /// The name that the directory has recorded for this host. May be empty.
    pub(super) certificate_name: String,
}

/// Reads a recovery file for a host. Blocks.
pub(super) fn read_recovery_file(path: &Path) -> anyhow::Result<RecoveryFile> {
    let file = RecoveryFile::read(path).map_err(as_mistake)?;
    // By this prefix, hosts tell the directory's tokens from those of issuers.
    if !file.token.expose().starts_with(TOKEN_PREFIX) {
        return Err(mistake(format!("the `token` in {} must begin with `{TOKEN_PREFIX}`", path.display())));
    }
    Ok(file)
}

impl Foundation {
    /// The credentials of a cluster with this recovery file, and with a new peer CA.
    pub(super) fn from_recovery_file(own: &OwnCredentials, file: &RecoveryFile) -> anyhow::Result<Self> {
        let mut credentials = HostCredentials::create(file.client_authority.clone(), SystemTime::now())?;
        // A host with peer files of its own keeps its name and its peers when it later does without those files.
        if let Some(name) = own.name_from_file() {
            credentials.name = name;
        }
        let settings = own.live.own();
        let [_, peer_port, _] = settings.settings.tls.ports();
        if let Some(path) = peer_port.ca() {
            credentials.peer_authority = credentials.peer_authority.with_foreign_cas(&Pem::read(path)?)?;
        }
        let tokens = vec![FoundingToken::new(RECOVERY_TOKEN, &file.token)];
        credentials.founding = Some(Founding { tokens, is_move: false, recovery_key_ids: key_ids(&file.secret_keys)? });
        let cluster = if settings.origins.contains_key("cluster") { String::new() } else { file.cluster.clone() };
        Ok(Self { credentials, keys: file.secret_keys.clone(), cluster })
    }
}

/// Creates the CAs and the first tokens, and writes the credentials folder and then the operator's `folder`. `own_keys`
/// are the keys of secrets that the host has already, if any. Until this has ended, it can be repeated. Blocks.
pub(super) fn create_files(
    own: &OwnCredentials,
    folder: &AdminFolder<'_>,
    own_keys: Option<SecretKeys>,
    moving_cluster: Option<Move>,
) -> anyhow::Result<()> {
    let settings = own.live.current();
    let client_address = own_address(&settings, settings.host_id)?.client;
    let cluster = moving_cluster.as_ref().map_or(&settings.cluster, |moving| &moving.cluster);
    let mut recovery = RecoveryFile::create(cluster, SystemTime::now())?;
    if let Some(keys) = own_keys {
        recovery.secret_keys = keys;
    }
    let Foundation { mut credentials, keys, .. } = Foundation::from_recovery_file(own, &recovery)?;
    let admin_token = TokenSecret::random();
    let founding = credentials.founding.get_or_insert_default();
    founding.tokens.push(FoundingToken::new(ADMIN_TOKEN, &admin_token));
    founding.is_move = moving_cluster.is_some();
    if let Some(moving) = moving_cluster.filter(|moving| !moving.certificate_name.is_empty()) {
        credentials.name = moving.certificate_name;
    }
    own.install(credentials, &keys)?;
    folder.write(&recovery, &admin_token, &client_address)?;
    folder.log_files();
    Ok(())
}
