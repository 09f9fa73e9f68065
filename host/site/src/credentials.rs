//! A project's *credentials*: the key of its bucket, and the secrets of its sign-in's clients. Only hosts use them.
//!
//! Each is stored as a secret without destinations, under an [`owner`] that no machine can be, so no outgoing call can
//! name it. Its name follows from the server and the account that it is for. A deployment that names another server or
//! client therefore adds a credential, and leaves the one that is being served alone.
//!
//! Below feature level 13, a credential is a secret of the project's machines. Hosts still use such a
//! [`MachineSecret`] until the next deployment has copied it.

use ring::digest::{SHA256, digest};
use telegraft_proto::{
    Selector,
    v1::{Deployment, FileStorage, Project, SignInProvider},
};

use crate::{hex, sign_in::secret_name};

/// What the [`owner`] of a project's credentials begins with. A machine's name begins with a letter or a digit.
pub const OWNER_PREFIX: &str = "_project/";
/// Number of bytes of the digest in a credential's name.
const DIGEST_BYTES: usize = 16;

/// What the secrets with a project's credentials have in the place of a machine's name.
#[must_use]
pub fn owner(project: &str) -> String {
    format!("{OWNER_PREFIX}{project}")
}

/// What a credential is used for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The bucket of `[files]`.
    Bucket,
    /// The provider with this name.
    Provider(String),
}

impl std::fmt::Display for Purpose {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Bucket => formatter.write_str("the key of the bucket"),
            Self::Provider(name) => write!(formatter, "the secret of the provider {name}"),
        }
    }
}

/// A secret of a project's machines that stands for a credential. It counts only if it is bound to that one's server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineSecret {
    /// The secret's name.
    pub name: String,
    /// The names and prefixes that may have it.
    pub machines: Vec<String>,
}

impl MachineSecret {
    /// Whether the stored secret `name` of these `machines` may be this one.
    #[must_use]
    pub fn covers(&self, machines: &str, name: &str) -> bool {
        self.name == name && self.machines.iter().any(|own| Selector(own).overlaps(machines))
    }
}

/// Describes one credential, without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// What it is used for.
    pub purpose: Purpose,
    /// The name of its secret under the project's [`owner`].
    pub name: String,
    /// The URL of the bucket's endpoint, or of the issuer.
    pub server: String,
    /// `None` if the deployment names no such secret.
    pub machine_secret: Option<MachineSecret>,
}

fn credential_name(kind: &str, server: &str, account: &str) -> String {
    let hash = digest(&SHA256, format!("{server}\n{account}").as_bytes());
    format!("{kind}-{}", hex(hash.as_ref().split_at(DIGEST_BYTES).0))
}

impl Credential {
    /// The secret of a provider's client; `None` for a public client.
    #[must_use]
    pub fn of_provider(provider: &SignInProvider) -> Option<Self> {
        if provider.secret_machines.is_empty() {
            return None;
        }
        let machines = vec![provider.secret_machines.clone()];
        Some(Self {
            purpose: Purpose::Provider(provider.name.clone()),
            name: credential_name("sign-in", &provider.issuer, &provider.client_id),
            server: provider.issuer.clone(),
            machine_secret: Some(MachineSecret { name: secret_name(&provider.name), machines }),
        })
    }

    /// The key of the bucket of a project with these `machines`; `None` for a folder. A bucket's prefixes share it.
    #[must_use]
    pub fn of_bucket(storage: &FileStorage, machines: &[String]) -> Option<Self> {
        let bucket = storage.bucket.strip_prefix("s3://")?.split('/').next()?;
        let machine_secret = MachineSecret { name: storage.secret.clone(), machines: machines.to_vec() };
        Some(Self {
            purpose: Purpose::Bucket,
            name: credential_name("bucket", &storage.endpoint, bucket),
            server: storage.endpoint.clone(),
            machine_secret: if storage.secret.is_empty() { None } else { Some(machine_secret) },
        })
    }

    /// All that a deployment of a project with these `machines` needs.
    #[must_use]
    pub fn of_deployment(deployment: &Deployment, machines: &[String]) -> Vec<Self> {
        let providers = deployment.sign_in.iter().flat_map(|rules| &rules.providers);
        let of_bucket = deployment.files.as_ref().and_then(|storage| Self::of_bucket(storage, machines));
        providers.filter_map(Self::of_provider).chain(of_bucket).collect()
    }

    /// All that hosts need to serve a project.
    #[must_use]
    pub fn of_project(project: &Project) -> Vec<Self> {
        project.current.as_ref().map(|served| Self::of_deployment(served, &project.machines)).unwrap_or_default()
    }
}

/// A key of the project's file that a deployment uses, and that hosts below feature level 13 would drop.
#[must_use]
pub fn key_of_level_13(deployment: &Deployment) -> Option<&'static str> {
    for provider in deployment.sign_in.iter().flat_map(|rules| &rules.providers) {
        if !provider.former_issuer.is_empty() {
            return Some("`former_issuer`");
        }
        if !provider.base_scopes.is_empty() {
            return Some("`base_scopes`");
        }
        if !provider.parameters.is_empty() {
            return Some("`parameters`");
        }
    }
    let has_variable = deployment.files.as_ref().is_some_and(|storage| !storage.secret_variable.is_empty());
    has_variable.then_some("`secret_variable` of [files]")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_belongs_to_one_bucket_at_one_endpoint() {
        let name = |endpoint: &str, bucket: &str| {
            let storage = FileStorage { endpoint: endpoint.into(), bucket: bucket.into(), ..FileStorage::default() };
            Credential::of_bucket(&storage, &[]).map(|credential| credential.name)
        };
        let first = name("https://a.test", "s3://files");
        assert_eq!(first.as_deref(), Some("bucket-3e25df99f80783ecc308b91e9fb35cfa"));
        assert_eq!(name("https://a.test", "s3://files/prefix"), first);
        assert_ne!(name("https://b.test", "s3://files"), first);
        assert_ne!(name("https://a.test", "s3://other"), first);
        assert_eq!(name("", ""), None);
    }

    #[test]
    fn a_secret_belongs_to_one_client_at_one_issuer() {
        let name = |provider: &str, issuer: &str, client_id: &str| {
            let provider = SignInProvider {
                name: provider.into(),
                issuer: issuer.into(),
                client_id: client_id.into(),
                secret_machines: "main".into(),
                ..SignInProvider::default()
            };
            Credential::of_provider(&provider).unwrap().name
        };
        let first = name("work", "https://a.test", "app");
        assert_eq!(name("renamed", "https://a.test", "app"), first);
        assert_ne!(name("work", "https://a.test/other", "app"), first);
        assert_ne!(name("work", "https://a.test", "other"), first);
    }
}
