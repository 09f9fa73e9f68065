//! Tries the providers and the storage that a deployment changes, before it begins. What stays the same is not tried,
//! so no other deployment depends on a server outside the cluster.

use std::time::Duration;

use anyhow::{Context as _, Result};
use telegraft_directory::Rules;
use telegraft_ports::{chain, truncate_text};
use telegraft_proto::v1::{Project, SignInProvider};
use telegraft_server_outside::keys::Keys;
use telegraft_site::{
    credentials::Credential,
    files::{MissingFile, describe_place},
};
use tokio::time::timeout;

use crate::credentials;

/// Time limit of trying one provider, or the storage.
const PROBE_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum length of a failure's reason, which a foreign server chooses, in bytes.
const REASON_BYTES_MAX: usize = 800;

/// A project, with the secrets that the cluster has at that time.
#[derive(Clone, Copy)]
pub struct ProjectSetup<'a> {
    /// The project's record.
    pub project: &'a Project,
    /// The cluster's secrets.
    pub rules: &'a Rules,
}

/// Makes the requests. Other features know how, so the API supplies this.
#[tonic::async_trait]
pub trait Prober: Sync {
    /// Tries a provider with its client's `secret`, for a project with this `domain`.
    async fn try_provider(&self, provider: &SignInProvider, secret: Option<String>, domain: &str) -> Result<()>;

    /// Tries the `wanted` storage, and compares it with the `served` one.
    async fn try_storage(&self, served: &Project, wanted: ProjectSetup<'_>, may_write: bool) -> Result<()>;
}

/// All that decides whether a server takes the hosts' requests.
#[derive(PartialEq, Eq)]
struct ServerAccess {
    server: String,
    /// A client's id, or a bucket's region.
    account: String,
    secret: Option<String>,
}

impl<'a> ProjectSetup<'a> {
    fn providers(self) -> &'a [SignInProvider] {
        let rules = self.project.current.as_ref().and_then(|deployment| deployment.sign_in.as_ref());
        rules.map_or(&[], |rules| &rules.providers)
    }

    fn secret(self, credential: Option<Credential>, keys: &Keys) -> Option<String> {
        keys.decrypt(credentials::find(self.rules, &self.project.name, &credential?)?)
    }

    fn provider_access(self, provider: &SignInProvider, keys: &Keys) -> ServerAccess {
        let secret = self.secret(Credential::of_provider(provider), keys);
        ServerAccess { server: provider.issuer.clone(), account: provider.client_id.clone(), secret }
    }

    fn storage_access(self, keys: &Keys) -> Option<ServerAccess> {
        let storage = self.project.current.as_ref()?.files.as_ref()?;
        let secret = self.secret(Credential::of_bucket(storage, &self.project.machines), keys);
        Some(ServerAccess { server: describe_place(storage), account: storage.region.clone(), secret })
    }
}

/// The probes of one deployment.
pub(crate) struct Probes<'a> {
    pub prober: &'a dyn Prober,
    pub keys: &'a Keys,
    pub served: ProjectSetup<'a>,
    pub wanted: ProjectSetup<'a>,
    pub is_dry_run: bool,
    pub replaces_credentials: bool,
    pub report_progress: &'a (dyn Fn(String) + Sync),
}

impl Probes<'_> {
    /// Returns an obstacle for each probe that has failed, and then the advice for all of them.
    pub async fn run(&self) -> Vec<String> {
        let mut obstacles = Vec::new();
        let domains = self.wanted.project.current.as_ref().map(|deployment| &deployment.domains);
        let domain = domains.and_then(|domains| domains.first()).map_or("", String::as_str);
        for provider in self.wanted.providers() {
            let access = self.wanted.provider_access(provider, self.keys);
            if self.served.providers().iter().any(|old| self.served.provider_access(old, self.keys) == access) {
                continue;
            }
            (self.report_progress)(format!("trying the provider {}", provider.name));
            if let Some(error) = failure_of(self.prober.try_provider(provider, access.secret, domain)).await {
                let why = one_line(&error);
                obstacles.push(format!("sign-ins with {} ({}) would fail: {why}", provider.name, provider.issuer));
            }
        }
        if let Some(access) = self.wanted.storage_access(self.keys)
            && self.served.storage_access(self.keys).as_ref() != Some(&access)
        {
            (self.report_progress)(format!("trying {}", access.server));
            let probe = self.prober.try_storage(self.served.project, self.wanted, !self.is_dry_run);
            if let Some(error) = failure_of(probe).await {
                obstacles.push(format!("files cannot be served from {}: {}", access.server, one_line(&error)));
                // The storage works, and skipping its probe would break links. So there is no further advice.
                if error.is::<MissingFile>() {
                    return obstacles;
                }
            }
        }
        if !obstacles.is_empty() {
            let credential_advice = if self.replaces_credentials {
                "If it refuses the new key or secret, correct the value of the variable"
            } else {
                "If the cluster has an outdated key or secret for it, set the variable, and add --replace-credentials"
            };
            obstacles.push(format!("if a server is only down for a while, add --skip-probes. {credential_advice}"));
        }
        obstacles
    }
}

/// Why a probe has failed; `None` if it has succeeded.
async fn failure_of(probe: impl Future<Output = Result<()>>) -> Option<anyhow::Error> {
    let outcome = timeout(PROBE_TIMEOUT, probe).await.ok();
    let outcome = outcome.with_context(|| format!("the probe has not ended within {PROBE_TIMEOUT:?}"));
    outcome.and_then(|outcome| outcome).err()
}

fn one_line(error: &anyhow::Error) -> String {
    truncate_text(&chain(&**error), REASON_BYTES_MAX).replace(char::is_control, " ")
}
