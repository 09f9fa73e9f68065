//! What a machine may call, by this host's copy of the directory. Owns how recent that copy must be: a permission rests on a
//! confirmation within `access.revocation_time`, as a token does, and a refusal is final only after a new one.

use std::sync::Arc;

use telegraft_directory::{Permission, State};
use telegraft_proto::internal::{Actor, Caller, Identity, caller::Kind};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_outside::{
    client::{Client, Failure, Response},
    guarded::{Guard, Request},
    keys::KeyFile,
};

/// What the principal of a calling machine begins with, and its proof.
const PRINCIPAL_PREFIX: &str = "machine:";
const PROOF: &str = "machine";
/// Why nothing is decided now.
const UNCONFIRMED: &str = "no majority of hosts confirms this host's destinations, secrets and grants";

/// Makes one attempt of an HTTP request of the machine with this name.
///
/// # Errors
///
/// If it is not allowed, or has no complete response.
pub async fn send(
    host: &HostState,
    (keys, http): (&KeyFile, &Client),
    machine: &str,
    request: &Request,
) -> Result<Response, Failure> {
    let allow = |directory: &State| {
        let (keys, allows_loopback) = (keys.current(), host.settings.destinations.loopback);
        Guard { machine, rules: &directory.rules, keys: &keys, allows_loopback }.allow(request)
    };
    let allowed = decide(host, allow).await.ok_or_else(|| Failure::NotNow(UNCONFIRMED.to_owned()))??;
    allowed.send(http).await
}

/// Why requests of the machine with this name would be refused, if they have this URL and these secrets. Sends nothing.
///
/// # Errors
///
/// If that cannot be decided now.
pub async fn lacking(
    host: &HostState,
    keys: &KeyFile,
    machine: &str,
    url: &str,
    secrets: &[String],
) -> Result<Vec<String>, Refusal> {
    let check = |directory: &State| {
        let (keys, allows_loopback) = (keys.current(), host.settings.destinations.loopback);
        let causes = Guard { machine, rules: &directory.rules, keys: &keys, allows_loopback }.lacking(url, secrets);
        if causes.is_empty() { Ok(()) } else { Err(causes) }
    };
    let checked = decide(host, check).await.ok_or_else(|| Refusal::new(Cause::NotCaughtUp, UNCONFIRMED))?;
    Ok(checked.err().unwrap_or_default())
}

/// The machine `sender` as the module of `receiver` sees it, if it may write there. Does not tell whether `receiver` exists.
///
/// # Errors
///
/// [`Cause::Denied`] is final. After [`Cause::NotCaughtUp`], ask again.
pub async fn machine_caller(host: &HostState, sender: &str, receiver: &str) -> Result<Caller, Refusal> {
    let caller = |directory: &State| {
        let caller = machine_as_client(directory, sender).calling(host, Permission::Write, receiver).map_err(|_| {
            let message = format!(
                "the machine {sender} may not write to {receiver}: if it should, an operator runs `telegraft grant set \
                 --from-machine {sender} --role write@{receiver}`, with its other roles too"
            );
            Refusal::new(Cause::Denied, message)
        })?;
        Ok(Caller { kind: Kind::Anonymous.into(), ..caller.unwrap_or_default() })
    };
    let directory = host.directory.current();
    if !host.settings.access.required && directory.access.of_machine(sender).is_empty() {
        return caller(&directory);
    }
    decide(host, caller).await.unwrap_or_else(|| Err(Refusal::new(Cause::NotCaughtUp, UNCONFIRMED)))
}

/// A machine with its grants.
pub fn machine_as_client(directory: &State, name: &str) -> Who {
    let (principal, proof) = (format!("{PRINCIPAL_PREFIX}{name}"), PROOF.to_owned());
    let actor = Some(Actor { principal, proof, address: String::new() });
    let identity = Identity { actor, grants: directory.access.of_machine(name), ..Identity::default() };
    Who::Client { identity: Some(Arc::new(identity)), address: None }
}

/// Decides by a directory that is recent enough. `None` if there is no such one.
async fn decide<T, E>(host: &HostState, by: impl Fn(&State) -> Result<T, E>) -> Option<Result<T, E>> {
    if host.confirmations.lasts(host.confirmations.newest())
        && let Ok(permitted) = by(&host.directory.current())
    {
        return Some(Ok(permitted));
    }
    Box::pin(host.confirmations.confirm()).await?;
    Some(by(&host.directory.current()))
}
