//! The check that every call to the client port passes first. Owns the permission that each method needs.
//!
//! It authenticates the caller, and refuses one that lacks the method's permission for every machine, before the request is
//! read. A method about one machine checks again when it has read the machine's name. Whatever rests on the directory needs a
//! recent confirmation that this host's copy is current (`host::confirmations`).

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    extract::{self, Request},
    middleware::Next,
    response::Response,
};
use telegraft_directory::{
    Grant,
    Permission::{self, Access, Audit, Backup, Describe, Hosts, Inspect, Machines, Modules, Read, Restore, Sql, Write},
    State,
};
use telegraft_proto::MACHINE_METADATA;
use tokio::{
    sync::{Semaphore, watch},
    task::spawn_blocking,
};
use tonic::Status;

use crate::{
    access::{
        credentials::{Authenticator, Credentials, now_us},
        who::{Scope, Who},
    },
    api::standard::descriptors,
    events::ended,
    host::{
        confirmations::{Confirmations, Confirmed},
        state::HostState,
    },
    refusal::{Cause, Refusal},
    transport::listen::Remote,
};

/// Interval at which the credentials of a subscription are examined, for changes of the files with tokens and keys.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// What a method needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    /// Nothing. Credentials are not examined.
    Public,
    /// Credentials that are valid, or none.
    Valid,
    /// A permission for the machine that is called. Nothing is audited.
    Call(Permission),
    /// A role for the machine in the metadata, whose module decides whether the call is a write or a read.
    OfModule,
    /// Like [`Self::Call`], for each call of a stream.
    Stream,
    /// `Read` or `Sql` for the machine, depending on the request.
    Watch,
    /// A permission for the machines that the request names, or that the reply shows.
    OfMachine(Permission),
    /// A permission for the whole cluster.
    OfCluster(Permission),
}

/// What a method of Telegraft's own API needs. `None` if there is no such method.
fn need_of_own(method: &str) -> Option<Need> {
    use Need::{OfCluster, OfMachine};
    Some(match method.split_once('/')? {
        ("Telegraft", "ClientRequest") => Need::Call(Write),
        ("Telegraft", "ClientQuery") => Need::Call(Read),
        ("Telegraft", "Locate") => Need::Call(Describe),
        ("Telegraft", "ClientStream") => Need::Stream,
        ("Modules", "Describe") => OfMachine(Describe),
        ("Modules", "List") | ("Machines", "List" | "Limits" | "History") | ("Cluster", "Status" | "Hosts") => {
            OfMachine(Inspect)
        }
        ("Modules", "Upload" | "Activate" | "DryRun" | "Rehearse" | "Rollback" | "Remove" | "Prune") => {
            OfMachine(Modules)
        }
        ("Machines", "Create" | "Drop" | "Rename" | "SetLimits" | "Snapshot" | "Rebuild" | "Resume")
        | ("Cluster", "TransferLeader") => OfMachine(Machines),
        ("Machines", "DefaultLimits") => OfCluster(Inspect),
        ("Machines", "SetDefaultLimits") => OfCluster(Machines),
        ("Alarms", "List") => OfMachine(Inspect),
        ("Alarms", "Change") => OfMachine(Machines),
        ("Machines", "Backup" | "Survivor" | "Salvage") => OfMachine(Backup),
        ("Machines", "Restore") => OfMachine(Restore),
        ("Machines", "Select") => OfMachine(Sql),
        ("Cluster", "Init" | "ChangeHost" | "Balance") => OfCluster(Hosts),
        ("Events", "Watch") => Need::Watch,
        ("Events", "Settings") => OfMachine(Inspect),
        ("Events", "Configure") => OfMachine(Machines),
        ("Monitor", "Logs" | "Replicas") => OfMachine(Inspect),
        ("Monitor", "Entries") => OfMachine(Sql),
        ("Monitor", "Activity" | "Diagnose" | "Samples") => OfCluster(Inspect),
        ("Access", "WhoAmI") => Need::Valid,
        ("Access", "CreateToken" | "Set" | "Remove" | "List") => OfCluster(Access),
        // A webhook has hosts call any address, and sends a machine's events there.
        ("Webhooks", "Create" | "Update" | "Remove") => OfCluster(Access),
        ("Webhooks", "List") => OfCluster(Inspect),
        ("Access", "Audit") => OfCluster(Audit),
        _ => return None,
    })
}

fn need(path: &str) -> Need {
    match path.strip_prefix("/telegraft.v1.") {
        // A method that was forgotten above is only for admins.
        Some(method) => need_of_own(method).unwrap_or(Need::OfCluster(Access)),
        // Load balancers and orchestrators send no credentials.
        None if descriptors::is_health(path) => Need::Public,
        None if descriptors::is_reflection(path) => Need::Call(Describe),
        None => Need::OfModule,
    }
}

/// The credentials of a call that may be a subscription, and who they have proven its caller to be.
#[derive(Clone)]
pub struct Proven {
    credentials: Credentials,
    who: Who,
    /// The directory when the call was admitted.
    directory: Arc<State>,
}

/// The permit of a subscription that rests on the directory. It is checked before each message. That includes the reports of its
/// position, so even a quiet subscription asks for a confirmation at each of them.
pub struct Permit {
    guard: Guard,
    proven: Proven,
    /// Covers the state in which the caller was last examined. `None` before the first delivery.
    confirmed: Option<Confirmed>,
}

impl Permit {
    /// Checks that the subscription may get more events.
    ///
    /// # Errors
    ///
    /// Returns the refusal that ends the subscription.
    pub async fn check(&mut self) -> Result<(), Refusal> {
        let Some(confirmations) = &self.guard.confirmations else { return Ok(()) };
        if self.confirmed.is_some_and(|confirmed| confirmations.lasts(confirmed)) {
            return Ok(());
        }
        let newest = confirmations.newest();
        self.confirmed =
            Some(if confirmations.lasts(newest) { newest } else { Box::pin(self.guard.confirm()).await? });
        let Proven { credentials, who, directory } = &self.proven;
        let (allowed, now) = (self.guard.allowed(who, &directory.access), self.guard.directory.borrow().clone());
        Box::pin(self.guard.check_unchanged(credentials, (who, &allowed), &now.access)).await
    }
}

/// Checks calls. Cheap to clone.
#[derive(Clone)]
pub struct Guard {
    authenticator: Arc<Authenticator>,
    directory: watch::Receiver<Arc<State>>,
    /// `None` on a host that belongs to no cluster, and for the rescue of one whose directory is quarantined.
    confirmations: Option<Arc<Confirmations>>,
}

impl Guard {
    /// Creates the guard of a host.
    pub fn new(authenticator: Arc<Authenticator>, host: &HostState) -> Self {
        Self { authenticator, directory: host.directory.subscribe(), confirmations: Some(host.confirmations.clone()) }
    }

    /// A guard that trusts this host's copy of the directory, however old it is.
    pub fn without_confirmations(&self) -> Self {
        Self { confirmations: None, ..self.clone() }
    }

    /// Checks a call, and adds [`Who`] has made it to its extensions. Returns what this host has verified, if anything.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send to the client.
    pub async fn admit(&self, request: &mut Request) -> Result<Option<Proven>, Refusal> {
        let (need, settings) = (need(request.uri().path()), &self.authenticator.settings);
        if need == Need::Public {
            return Ok(None);
        }
        let mut proven = None;
        // Only the peer port adds this before the guard sees a call.
        let who = if let Some(forwarded) = request.extensions().get::<Who>().cloned() {
            // The other host answers for the credentials, but the permissions of roles are those that this one knows.
            let has_stored_role = forwarded.has_stored_role(settings, &self.directory.borrow());
            if has_stored_role && !self.confirmations.as_ref().is_none_or(|all| all.lasts(all.newest())) {
                Box::pin(self.confirm()).await?;
            }
            forwarded
        } else {
            let remote = request.extensions().get::<Remote>();
            let credentials = Credentials::of(request.headers(), remote.and_then(Remote::certificate_name));
            if !settings.required
                && credentials.is_empty()
                && matches!(need, Need::Call(_) | Need::OfModule | Need::Stream | Need::Watch)
            {
                return Ok(None);
            }
            let who = self.authenticate(&credentials, remote.map(Remote::address)).await?;
            if need == Need::Stream {
                request.extensions_mut().insert(Renewal { guard: self.clone(), credentials });
            } else if matches!(need, Need::OfModule | Need::Watch) {
                proven = Some(Proven { credentials, who: who.clone(), directory: self.directory.borrow().clone() });
            }
            request.extensions_mut().insert(who.clone());
            who
        };
        let (permission, scope) = match need {
            Need::Public | Need::Valid => return Ok(None),
            Need::OfModule => {
                let machine = request.headers().get(MACHINE_METADATA).and_then(|name| name.to_str().ok());
                (Describe, Scope::Machine(machine.unwrap_or_default()))
            }
            Need::Stream | Need::Watch => (Describe, Scope::Any),
            Need::Call(permission) | Need::OfMachine(permission) => (permission, Scope::Any),
            Need::OfCluster(permission) => (permission, Scope::Cluster),
        };
        let is_permitted = who.has((settings, &self.directory.borrow().access), permission, scope);
        if is_permitted { Ok(proven) } else { Err(who.refusal(permission, scope)) }
    }

    /// Waits until the credentials of a subscription are no longer valid, or its caller's roles have changed.
    pub fn until_changed(&self, proven: Proven) -> impl Future<Output = Refusal> + use<> {
        let (mut guard, Proven { credentials, who, directory }) = (self.clone(), proven);
        let allowed = guard.allowed(&who, &directory.access);
        async move {
            loop {
                let access = guard.directory.borrow_and_update().access.clone();
                if let Err(refusal) = guard.check_unchanged(&credentials, (&who, &allowed), &access).await {
                    return refusal;
                }
                let expires_us = who.identity().map(|identity| identity.expires_us).filter(|at| *at > 0);
                let left = expires_us.map(|at| Duration::from_micros(at.saturating_sub(now_us())));
                let pause = left.unwrap_or(RENEWAL_INTERVAL).min(RENEWAL_INTERVAL);
                // Most entries of the directory are about something else.
                let changed =
                    async { guard.directory.wait_for(|state| !state.access.is_clone_of(&access)).await.map(drop) };
                if let Ok(Err(_)) = tokio::time::timeout(pause, changed).await {
                    return ended(Cause::Stopping, "this host is stopping");
                }
            }
        }
    }

    /// The permit of a subscription; `None` if it does not rest on the directory.
    pub fn permit(&self, proven: &Proven) -> Option<Permit> {
        self.rests_on_directory(&proven.who).then(|| Permit {
            guard: self.clone(),
            proven: proven.clone(),
            confirmed: None,
        })
    }

    /// Fails unless credentials still prove `who`, and `access` gives it what was `allowed`.
    async fn check_unchanged(
        &self,
        credentials: &Credentials,
        (who, allowed): (&Who, &[[bool; 2]]),
        access: &telegraft_directory::Access,
    ) -> Result<(), Refusal> {
        let now = self.verify(credentials, None).await?;
        let is_same = now.identity() == who.identity() && self.allowed(&now, access) == allowed;
        if is_same { Ok(()) } else { Err(ended(Cause::Resume, "its caller's roles have changed")) }
    }

    /// Finds out who a caller is, by a directory that is recent enough if that matters.
    async fn authenticate(&self, credentials: &Credentials, address: Option<SocketAddr>) -> Result<Who, Refusal> {
        let Some(confirmations) = &self.confirmations else { return self.verify(credentials, address).await };
        let confirmed = confirmations.newest();
        match self.verify(credentials, address).await {
            Ok(who) if !self.rests_on_directory(&who) || confirmations.lasts(confirmed) => return Ok(who),
            // Another host may have just created a token that this one does not know.
            Err(refusal) if !credentials.has_created_token() => return Err(refusal),
            _ => {}
        }
        Box::pin(self.confirm()).await?;
        self.verify(credentials, address).await
    }

    fn rests_on_directory(&self, who: &Who) -> bool {
        let settings = &self.authenticator.settings;
        who.has_stored_credentials(settings) || who.has_stored_role(settings, &self.directory.borrow())
    }

    /// Waits until this host has every change of the directory that was acknowledged before.
    async fn confirm(&self) -> Result<Confirmed, Refusal> {
        let confirmed = match &self.confirmations {
            Some(confirmations) => confirmations.confirm().await,
            None => None,
        };
        confirmed.ok_or_else(|| {
            let message = "no majority confirms that this host's tokens, grants and roles are current \
                           (access.revocation_time): ask another host. The admins in its settings are still served";
            Refusal::new(Cause::NotCaughtUp, message)
        })
    }

    /// For each grant of a caller, whether it gives the permissions that subscriptions need.
    fn allowed(&self, who: &Who, access: &telegraft_directory::Access) -> Vec<[bool; 2]> {
        let gives = |grant: &String| [Read, Sql].map(|needed| access.gives(Grant::of(grant), needed));
        who.grants(&self.authenticator.settings).map(gives).collect()
    }

    fn identify(&self, credentials: &Credentials, address: Option<SocketAddr>) -> Result<Who, Refusal> {
        // A JWT is verified without holding the directory's lock.
        let directory = self.directory.borrow().clone();
        Ok(Who::Client { identity: self.authenticator.identify(credentials, &directory.access)?, address })
    }

    /// Like [`Self::identify`], on another thread if that takes long.
    async fn verify(&self, credentials: &Credentials, address: Option<SocketAddr>) -> Result<Who, Refusal> {
        match self.authenticator.must_verify(credentials) {
            true => Box::pin(self.identify_aside(credentials.clone(), address)).await,
            false => self.identify(credentials, address),
        }
    }

    /// Verifies a JWT on another thread, one at a time: anybody can send one, and the I/O threads also carry Raft.
    async fn identify_aside(&self, credentials: Credentials, address: Option<SocketAddr>) -> Result<Who, Refusal> {
        static TURN: Semaphore = Semaphore::const_new(1);
        let (turn, guard) = (TURN.acquire().await, self.clone());
        let identify = move || {
            let _turn = turn;
            guard.identify(&credentials, address)
        };
        let panicked = |_| Refusal::defect("the check of a JWT panicked: this is a bug in Telegraft; please report it");
        spawn_blocking(identify).await.map_err(panicked)?
    }
}

/// Checks a call to a host that has no directory yet, so that only its settings give permissions.
pub async fn without_cluster(
    extract::State(authenticator): extract::State<Arc<Authenticator>>,
    mut request: Request,
    next: Next,
) -> Response {
    let guard = Guard { authenticator, directory: watch::channel(Arc::default()).1, confirmations: None };
    let has_token = Credentials::of(request.headers(), None).has_created_token();
    let refusal = match guard.admit(&mut request).await {
        Ok(_) => return next.run(request).await,
        Err(_) if !guard.authenticator.settings.required => return next.run(request).await,
        // Its holder must not conclude that the token is wrong.
        Err(_) if has_token => Refusal::new(
            Cause::NoCluster,
            "this host is starting or belongs to no cluster yet, so it knows only the admins in its settings",
        ),
        Err(refusal) => refusal,
    };
    Status::from(refusal).into_http()
}

/// The credentials of a stream. They are examined again for each of its calls, so that a stream does not outlast them.
#[derive(Clone)]
pub struct Renewal {
    guard: Guard,
    credentials: Credentials,
}

impl Renewal {
    /// Who the credentials prove the caller to be now.
    ///
    /// # Errors
    ///
    /// Refuses a token that has expired or was revoked, or of which this host cannot tell.
    pub async fn who(&self) -> Result<Who, Refusal> {
        self.guard.authenticate(&self.credentials, None).await
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn every_method_has_a_need() {
        let pool = DescriptorPool::decode(telegraft_proto::v1::FILE_DESCRIPTOR_SET).unwrap();
        for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let name = format!("{}/{}", method.parent_service().name(), method.name());
            assert!(need_of_own(&name).is_some(), "{name}");
        }
        assert_eq!(need("/telegraft.v1.Cluster/Later"), Need::OfCluster(Access));
        assert_eq!(need("/grpc.health.v1.Health/Other"), Need::OfModule);
    }
}
