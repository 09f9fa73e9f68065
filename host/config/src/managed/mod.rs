//! The credentials of a cluster with *managed certificates*: one that owns its CAs, and whose hosts sign their own
//! certificates with them. Knows neither settings, nor the directory, nor the server.
//!
//! | file | owns |
//! |---|---|
//! | `authority` | a CA with its key, and its rotation |
//! | `host_certificates` | the certificates that a host signs for itself, and when it renews them |
//! | `folder` | what a host stores: its name, both authorities, and the keys of secrets |
//! | `recovery_file` | what the operator stores |
//! | `join_token` | what a new host is given |
//! | `enrollment` | the connection on which a new host gets its credentials |
//! | `pin` | the hash by which a new host recognizes its cluster |
//! | `secrets` | tokens and keys of secrets, as values that no log shows |
//! | `private_files` | durable files that only their owner can read |
//! | `secret_toml` | parsing TOML without quoting it |
//!
//! No error and no `Debug` output of these files shows a private key, a token or a key of secrets.

mod authority;
pub mod enrollment;
mod folder;
mod host_certificates;
mod join_token;
mod pin;
pub mod private_files;
mod recovery_file;
mod secret_toml;
mod secrets;
#[cfg(test)]
mod tests;

pub use self::{
    authority::{AuthorityRole, CROSS_CERTIFICATES_MAX, ManagedAuthority},
    folder::{CredentialsFolder, Founding, FoundingToken, HostCredentials},
    host_certificates::{CERTIFICATE_LIFETIME_MIN, ChainAndKey, HostCertificates},
    join_token::{JoinToken, JoinTokenError},
    pin::CaPin,
    recovery_file::RecoveryFile,
    secrets::{SecretKeys, TOKEN_PREFIX, TokenSecret},
};
