//! What a machine may call, by this host's copy of the directory. Owns how recent that copy must be: a permission rests on a
//! confirmation within `access.revocation_time`, as a token does, and a refusal is final only after a new one. The
//! machine's name comes from the same copy as its destinations, secrets and grants.

use std::sync::Arc;

use telegraft_directory::{Grant, Permission, State};
use telegraft_proto::internal::{AccessKind, Actor, Caller, Identity, caller::Kind};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::Machine;
use telegraft_server_member::host::confirmations::Confirmed;
use telegraft_server_outside::{
    client::Failure,
    guarded::{Allowed, Guard, Request},
    keys::KeyFile,
};

/// What the principal of a calling machine begins with, and its proof.
const PRINCIPAL_PREFIX: &str = "machine:";
const PROOF: &str = "machine";
/// Why nothing is decided now.
const UNCONFIRMED: &str = "no majority of hosts confirms this host's destinations, secrets and grants";

const UNNAMED: &str = "the machine is getting another name";

/// Checks an HTTP request of a machine, and fills in its secrets.
///
/// # Errors
///
/// If it is not allowed, or that cannot be decided now.
pub async fn allow(of: &Machine, keys: &KeyFile, request: &Request) -> Result<Allowed, Failure> {
    let allow = |directory: &Confirmed, machine: &str| {
        let keys = keys.current();
        let allows_loopback = of.host.settings.destinations.loopback;
        Guard { machine, rules: &directory.rules, keys: &keys, allows_loopback }.allow(request)
    };
    decide(of, allow).await.map_err(|why| Failure::NotNow(why.message))?
}

/// Why requests of a machine would be refused, if they have this URL and these secrets. Sends nothing.
///
/// # Errors
///
/// If that cannot be decided now.
pub async fn lacking(of: &Machine, keys: &KeyFile, url: &str, secrets: &[String]) -> Result<Vec<String>, Refusal> {
    let check = |directory: &Confirmed, machine: &str| {
        let keys = keys.current();
        let allows_loopback = of.host.settings.destinations.loopback;
        let causes = Guard { machine, rules: &directory.rules, keys: &keys, allows_loopback }.lacking(url, secrets);
        if causes.is_empty() { Ok(()) } else { Err(causes) }
    };
    Ok(decide(of, check).await?.err().unwrap_or_default())
}

/// A machine as the module of `receiver` sees it, if it may write there. Does not tell whether `receiver` exists.
///
/// # Errors
///
/// [`Cause::Denied`] is final. After [`Cause::NotCaughtUp`], ask again.
pub async fn machine_caller(of: &Machine, receiver: &str) -> Result<Caller, Refusal> {
    let host = &*of.host;
    let caller = |who: Who, sender: &str| {
        let caller = who.calling(host, Permission::Write, receiver).map_err(|_| {
            let message = format!(
                "the machine {sender} may not write to {receiver}: if it should, an operator runs `telegraft grant set \
                 --from-machine {sender} --role write@{receiver}`, with its other roles too"
            );
            Refusal::new(Cause::Denied, message)
        })?;
        Ok(Caller { kind: Kind::Anonymous.into(), ..caller.unwrap_or_default() })
    };
    let directory = host.directory.current();
    if let Ok(sender) = name_in(of, &directory)
        && !host.settings.access.required
        && !directory.needs_confirmation(AccessKind::Machine, sender)
    {
        return caller(with_grants(sender, None), sender);
    }
    decide(of, |directory, sender| caller(machine_as_client(directory, sender), sender)).await?
}

/// A machine as a client, if it may drop `name`; otherwise why not. Only its own grants count, also on an open host.
///
/// # Errors
///
/// If that cannot be decided now.
pub async fn dropper(of: &Machine, name: &str) -> Result<Result<Who, String>, Refusal> {
    let check = |directory: &Confirmed, sender: &str| {
        let allows = |grant: Grant<'_>| grant.covers(name) && directory.access.gives(grant, Permission::Drop);
        if directory.access.of_machine(sender).iter().any(|text| allows(Grant::of(text))) {
            return Ok(machine_as_client(directory, sender));
        }
        Err(format!(
            "the machine {sender} may not drop {name}: if it should, grant it a custom role with the permission `drop` for that \
             name, by `roles` and `grants` in the project's file, or by `telegraft role set` and `grant set --from-machine`"
        ))
    };
    decide(of, check).await
}

/// A machine with its grants.
pub fn machine_as_client(directory: &Confirmed, name: &str) -> Who {
    with_grants(name, Some(directory))
}

fn with_grants(name: &str, directory: Option<&Confirmed>) -> Who {
    let grants = directory.map(|directory| directory.access.of_machine(name)).unwrap_or_default();
    let principal = format!("{PRINCIPAL_PREFIX}{name}");
    let proof = PROOF.to_owned();
    let actor = Some(Actor { principal, proof, address: String::new() });
    let identity = Identity { actor, grants, ..Identity::default() };
    Who::Client {
        identity: Some(Arc::new(identity)),
        address: None,
        confirmation: directory.map(|directory| directory.by),
    }
}

/// The name of a machine in a state of the directory.
///
/// # Errors
///
/// If the machine is between two names, by that state.
pub fn name_in<'s>(of: &Machine, directory: &'s State) -> Result<&'s str, Refusal> {
    of.record_in(directory).map(|record| &*record.name).ok_or_else(|| Refusal::new(Cause::NotCaughtUp, UNNAMED))
}

/// Decides by a directory that is recent enough, and by the machine's name there. The outer error says why there is no such one.
async fn decide<T, E>(of: &Machine, by: impl Fn(&Confirmed, &str) -> Result<T, E>) -> Result<Result<T, E>, Refusal> {
    let confirmations = &of.host.confirmations;
    let by = |directory: Confirmed| name_in(of, &directory).map(|name| by(&directory, name));
    if let Some(Ok(Ok(permitted))) = confirmations.lasting().map(&by) {
        return Ok(Ok(permitted));
    }
    by(Box::pin(confirmations.confirm()).await.ok_or_else(|| Refusal::new(Cause::NotCaughtUp, UNCONFIRMED))?)
}
