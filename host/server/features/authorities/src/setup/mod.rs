//! How a host with managed certificates gets its credentials when it starts. A start may be killed anywhere, and repeated.
//!
//! | file | owns |
//! |---|---|
//! | `as_newcomer`, `as_member` | what a host does with its settings and its credentials folder, if it is no member; if it is one |
//! | `inputs` | reading those |
//! | `foundation`, `admin_folder` | the credentials of a new cluster; the operator's files |
//! | `ticket` | one request for the credentials of an existing cluster |
//! | `mistake` | the error that no restart cures |

mod admin_folder;
mod as_member;
mod as_newcomer;
mod foundation;
mod inputs;
mod mistake;
mod ticket;

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use futures::{
    FutureExt as _,
    future::{BoxFuture, join_all},
};
use telegraft_config::managed::FoundingToken;
use telegraft_proto::internal::EnrollRequest;
use telegraft_server_cluster::membership::{
    enrollment::Enrollment,
    joining::{Restart, own_address},
    newcomer::Newcomer,
};
use telegraft_server_controllers::Controllers;
use telegraft_server_member::{
    folder::{folder_lock::FolderLock, identity::Identity},
    host::live_settings::LiveSettings,
};
use telegraft_server_outside::keys::KeyFile;
use telegraft_server_transport::connections::Ports;
use tokio::task::spawn_blocking;

pub use self::mistake::SetupMistake;
use self::{
    as_member::{StartingMember, lost_credentials},
    as_newcomer::Prospects,
    inputs::Inputs,
    ticket::{EnrollmentResult, SetbackKind},
};
use crate::{credentials::OwnCredentials, renewal::Renewal, store::AuthorityStore};

/// Pause between two rounds of requests to all known hosts.
const PAUSE: Duration = Duration::from_millis(500);

/// The parts of a starting host that [`Setup::prepare`] works with.
pub struct SetupContext<'a> {
    /// The host's settings.
    pub live: &'a Arc<LiveSettings>,
    /// The host's ports. If it is managed, they have provisional certificates.
    pub ports: &'a Arc<Ports>,
    /// The file with the keys of secrets.
    pub keys: &'a Arc<KeyFile>,
    /// The lock of the data folder, which may not exist yet.
    pub lock: &'a mut FolderLock,
    /// The identity that the data folder has so far, if any.
    pub identity: Option<&'a Identity>,
    /// Gets the controller that renews the certificates.
    pub controllers: &'a Controllers,
}

/// A starting host with managed certificates.
pub struct Setup {
    own: Arc<OwnCredentials>,
    keys: Arc<KeyFile>,
    prospects: Prospects,
    /// What this host says of itself when it enrolls.
    applicant: EnrollRequest,
}

impl Setup {
    /// Reads or creates the host's credentials, as far as that needs no cluster, and gives its ports their certificates.
    /// Returns `None` if the host has no managed certificates. Blocks.
    ///
    /// # Errors
    ///
    /// Fails with a [`SetupMistake`], with [`Restart`] if the credentials have only just appeared, or if a member has lost
    /// its credentials.
    pub async fn prepare(context: SetupContext<'_>) -> anyhow::Result<Option<Self>> {
        let SetupContext { live, ports, keys, lock, identity, controllers } = context;
        let settings = live.current();
        let has_had_credentials = identity.is_some_and(|identity| identity.has_credentials);
        if !settings.tls.is_managed {
            let folder = settings.credentials_folder();
            // Their disk was mounted after the settings were read.
            if folder.has_host_file() {
                return Err(Restart.into());
            }
            return if has_had_credentials { Err(lost_credentials(&folder, None)) } else { Ok(None) };
        }
        let own = OwnCredentials::new(live.clone(), ports.clone());
        let mut applicant = EnrollRequest {
            peer_address: own_address(&settings, settings.host_id)?.peer,
            own_name: own.name_from_file().unwrap_or_default(),
            ..EnrollRequest::default()
        };
        let inputs = Inputs { settings: settings.clone(), own: own.clone(), keys: keys.clone() };
        let prospects = match identity {
            Some(Identity { member: Some(member), folder_id, .. }) => {
                applicant.folder_id = folder_id.to_string();
                let starting = StartingMember { inputs: &inputs, member, has_had_credentials, data_dir: lock.path() };
                Prospects { ticket: starting.prepare()?, ..Prospects::default() }
            }
            _ => {
                let mut other_hosts = settings.join.clone();
                other_hosts.extend(settings.hosts.iter().map(|host| host.peer.clone()));
                other_hosts.extend(identity.into_iter().flat_map(|identity| identity.join.clone()));
                as_newcomer::prepare(&inputs, lock, &without_own(&other_hosts, &applicant)).await?
            }
        };
        controllers.start(Renewal(own.clone()));
        Ok(Some(Self { own, keys: keys.clone(), prospects, applicant }))
    }

    /// The admin tokens of the cluster that this host may create.
    pub fn founding_tokens(&self) -> Vec<FoundingToken> {
        let current = self.own.current();
        let of_foundation = self.prospects.foundation.as_ref().map(|foundation| &foundation.credentials);
        let founding = of_foundation.or(current.as_deref()).and_then(|credentials| credentials.founding.as_ref());
        founding.map(|founding| founding.tokens.clone()).unwrap_or_default()
    }

    /// Waits until this member has stored its credentials. Only one that has lost them, or whose cluster moves to managed
    /// certificates, must still enroll.
    ///
    /// # Errors
    ///
    /// Fails like [`Enrollment::enroll`].
    pub async fn complete(&self, newcomer: &Newcomer) -> anyhow::Result<()> {
        if self.own.stored().is_some() {
            return Ok(());
        }
        let mut addresses = self.token_addresses();
        addresses.extend(self.own.live.current().join.iter().cloned());
        self.enroll(&addresses, newcomer).await
    }

    /// The CAs, for the running host.
    pub fn store(&self) -> AuthorityStore {
        AuthorityStore { keys: self.keys.clone(), own: Some(self.own.clone()) }
    }

    async fn enroll_at_any(&self, addresses: &[String], newcomer: &Newcomer) -> anyhow::Result<()> {
        let ticket = self.prospects.ticket.as_ref().context("this host has no join token")?;
        let addresses = without_own(addresses, &self.applicant);
        loop {
            let mut setbacks = Vec::new();
            for address in &addresses {
                match ticket.present(address, &self.applicant).await {
                    Ok(result) => return self.install(result, address).await,
                    Err(setback) => setbacks.push(setback),
                }
                if setbacks.iter().any(|setback| setback.kind == SetbackKind::Refused) {
                    break;
                }
            }
            if let Some(error) = ticket.final_error(&setbacks) {
                return Err(error);
            }
            let may_create = self.prospects.foundation.is_some();
            let mut reasons: Vec<String> = setbacks.into_iter().map(|setback| setback.message).collect();
            if may_create {
                reasons.push("if there is no cluster yet, create it with `telegraft cluster init`".to_owned());
            } else if reasons.is_empty() {
                reasons.push("it knows no other host: give it a member's peer address in `join`".to_owned());
            } else if newcomer.member().is_some() {
                // A member does not vote while it waits here, and an enrollment needs a majority.
                let advice = "if the cluster has no majority without this host, start it with `--recovery-file` instead \
                              of the token";
                reasons.push(advice.to_owned());
            }
            let message = format!("this host has not enrolled yet, and tries again; {}", reasons.join("; "));
            if newcomer.set_wait_reason(message.clone()) {
                tracing::warn!("{message}");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn install(&self, result: EnrollmentResult, address: &str) -> anyhow::Result<()> {
        let EnrollmentResult { credentials, keys } = result;
        let name = credentials.name.clone();
        let own = self.own.clone();
        spawn_blocking(move || own.install(credentials, &keys))
            .await?
            .context("this host cannot store its credentials")?;
        tracing::info!(name, through = address, "this host has enrolled, and has its credentials");
        Ok(())
    }

    async fn find_reason_not_to_create(&self, addresses: &[String], must_all_answer: bool) -> Option<String> {
        if self.prospects.foundation.is_none() {
            let why = "this host was started to join an existing cluster, so it creates none. To restore a lost cluster, \
                       start it with `--recovery-file` instead";
            return Some(why.to_owned());
        }
        let ticket = self.prospects.ticket.as_ref()?;
        let addresses = without_own(addresses, &self.applicant);
        let calls: Vec<_> = addresses.iter().map(|address| ticket.present(address, &self.applicant)).collect();
        let answers = join_all(calls).await;
        for (address, answer) in addresses.iter().zip(answers) {
            let Err(setback) = answer else {
                return Some(format!("{address} is a member of a cluster, which this host is now joining"));
            };
            let is_harmless = setback.kind == SetbackKind::NoCluster
                || (setback.kind == SetbackKind::Unreachable && !must_all_answer);
            if !is_harmless {
                return Some(format!(
                    "a cluster may already exist; a second one would not have its data. {}",
                    setback.message
                ));
            }
        }
        None
    }
}

impl Enrollment for Setup {
    fn token_addresses(&self) -> Vec<String> {
        self.prospects.ticket.as_ref().map(|ticket| ticket.addresses.clone()).unwrap_or_default()
    }

    fn is_token_from_own_cluster(&self) -> bool {
        let Some(ticket) = &self.prospects.ticket else { return false };
        self.own.stored().is_some_and(|credentials| credentials.client_authority.has_ca_with_pin(ticket.pin))
    }

    fn is_enrolled(&self) -> bool {
        self.own.stored().is_some_and(|credentials| credentials.founding.is_none())
    }

    fn can_enroll(&self) -> bool {
        self.prospects.ticket.is_some()
    }

    fn enroll<'a>(&'a self, addresses: &'a [String], newcomer: &'a Newcomer) -> BoxFuture<'a, anyhow::Result<()>> {
        self.enroll_at_any(addresses, newcomer).boxed()
    }

    fn creates_at_once(&self) -> bool {
        self.prospects.creates_at_once
    }

    fn reason_not_to_create<'a>(
        &'a self,
        addresses: &'a [String],
        must_all_answer: bool,
    ) -> BoxFuture<'a, Option<String>> {
        self.find_reason_not_to_create(addresses, must_all_answer).boxed()
    }

    fn prepare_creation(&self) -> anyhow::Result<String> {
        let Some(foundation) = &self.prospects.foundation else { return Ok(String::new()) };
        let mut credentials = foundation.credentials.clone();
        // The caller of `telegraft cluster init` has verified this CA, which may be a successor of the recovery file's.
        if let Some(current) = self.own.current() {
            credentials.client_authority = current.client_authority.clone();
        }
        self.own.install(credentials, &foundation.keys)?;
        Ok(foundation.cluster.clone())
    }
}

/// The addresses in their order, each once, and without the applicant's own.
fn without_own(addresses: &[String], applicant: &EnrollRequest) -> Vec<String> {
    let mut others = Vec::new();
    for address in addresses {
        if *address != applicant.peer_address && !others.contains(address) {
            others.push(address.clone());
        }
    }
    others
}
