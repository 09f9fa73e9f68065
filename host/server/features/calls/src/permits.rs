//! What a machine may call, by this host's copy of the directory. That copy must be recent: a permission rests on a
//! confirmation within `access.revocation_time`, as a token does, and a refusal is final only after a new one. The
//! machine's name comes from the same copy as its destinations, secrets and grants.

use std::sync::Arc;

use telegraft_directory::{Grant, Permission, State};
use telegraft_proto::internal::{AccessKind, Actor, Caller, Identity, caller::Kind};
use telegraft_server_access::who::{MACHINE_PRINCIPAL_PREFIX, Who};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::Machine;
use telegraft_server_member::host::confirmations::ConfirmedDirectory;
use telegraft_server_outside::{
    client::Failure,
    guarded::{AllowedRequest, Guard, Request},
    keys::KeyFile,
};

/// The proof of a calling machine.
const PROOF: &str = "machine";
/// Why nothing is decided now.
const UNCONFIRMED: &str = "no majority of hosts confirms this host's destinations, secrets and grants";

const BETWEEN_NAMES: &str = "the machine is getting another name";

/// Checks an HTTP request of a machine, and fills in its secrets.
///
/// # Errors
///
/// If it is not allowed, or that cannot be decided now.
pub async fn guard_request(machine: &Machine, keys: &KeyFile, request: &Request) -> Result<AllowedRequest, Failure> {
    let allow = |directory: &ConfirmedDirectory, name: &str| {
        let keys = keys.current();
        let allows_loopback = machine.host.live_settings().destinations.loopback;
        Guard { machine: name, rules: &directory.rules, keys: &keys, allows_loopback }.allow(request)
    };
    decide_with_confirmed_directory(machine, allow).await.map_err(|why| Failure::NotNow(why.message))?
}

/// Why requests of a machine would be refused, if they have this URL and these secrets. Sends nothing.
///
/// # Errors
///
/// If that cannot be decided now.
pub async fn missing_rules(
    machine: &Machine,
    keys: &KeyFile,
    url: &str,
    secrets: &[String],
) -> Result<Vec<String>, Refusal> {
    let check = |directory: &ConfirmedDirectory, name: &str| {
        let keys = keys.current();
        let allows_loopback = machine.host.live_settings().destinations.loopback;
        let causes =
            Guard { machine: name, rules: &directory.rules, keys: &keys, allows_loopback }.missing_rules(url, secrets);
        if causes.is_empty() { Ok(()) } else { Err(causes) }
    };
    Ok(decide_with_confirmed_directory(machine, check).await?.err().unwrap_or_default())
}

/// A machine as the module of `receiver` sees it, if it may write there. Does not tell whether `receiver` exists.
///
/// # Errors
///
/// [`Cause::Denied`] is final. After [`Cause::NotCaughtUp`], ask again.
pub async fn authorize_write(machine: &Machine, receiver: &str) -> Result<Caller, Refusal> {
    let host = &*machine.host;
    let caller = |who: Who, sender: &str| {
        let caller = who.authorize_call(host, Permission::Write, receiver).map_err(|_| {
            let message = format!(
                "the machine {sender} may not write to {receiver}: if it should, an operator runs `telegraft grant set \
                 --from-machine {sender} --role write@{receiver}`, with its other roles too"
            );
            Refusal::new(Cause::Denied, message)
        })?;
        Ok(Caller { kind: Kind::Anonymous.into(), ..caller.unwrap_or_default() })
    };
    // On an open host, a machine without grants of its own needs no confirmation, because there is nothing to revoke.
    let directory = host.directory.current();
    if let Ok(sender) = name_in(machine, &directory)
        && !host.live_settings().access.required
        && !directory.needs_confirmation(AccessKind::Machine, sender)
    {
        return caller(with_grants(sender, None), sender);
    }
    decide_with_confirmed_directory(machine, |directory, sender| caller(machine_as_client(directory, sender), sender))
        .await?
}

/// A machine as a client, if it may drop `name`; otherwise why not. Only its own grants count, also on an open host.
///
/// # Errors
///
/// If that cannot be decided now.
pub async fn authorize_drop(machine: &Machine, name: &str) -> Result<Result<Who, String>, Refusal> {
    let check = |directory: &ConfirmedDirectory, sender: &str| {
        let allows =
            |grant: Grant<'_>| grant.covers(name) && directory.access.gives_permission(grant, Permission::Drop);
        if directory.access.grants_of_machine(sender).iter().any(|text| allows(Grant::split(text))) {
            return Ok(machine_as_client(directory, sender));
        }
        Err(format!(
            "the machine {sender} may not drop {name}: if it should, grant it a custom role with the permission `drop` for that \
             name, by `roles` and `grants` in the project's file, or by `telegraft role set` and `grant set --from-machine`"
        ))
    };
    decide_with_confirmed_directory(machine, check).await
}

/// A machine with its grants.
pub fn machine_as_client(directory: &ConfirmedDirectory, name: &str) -> Who {
    with_grants(name, Some(directory))
}

/// A machine as a client. Without a `directory`, it has no grants of its own.
fn with_grants(name: &str, directory: Option<&ConfirmedDirectory>) -> Who {
    let grants = directory.map(|directory| directory.access.grants_of_machine(name)).unwrap_or_default();
    let principal = format!("{MACHINE_PRINCIPAL_PREFIX}{name}");
    let proof = PROOF.to_owned();
    let actor = Some(Actor { principal, proof, address: String::new() });
    let identity = Identity { actor, grants, ..Identity::default() };
    Who::Client {
        identity: Some(Arc::new(identity)),
        address: None,
        confirmation: directory.map(|directory| directory.confirmation),
    }
}

/// The name of a machine in a state of the directory.
///
/// # Errors
///
/// If the machine is between two names, by that state.
pub fn name_in<'s>(machine: &Machine, directory: &'s State) -> Result<&'s str, Refusal> {
    machine
        .record_in(directory)
        .map(|record| &*record.name)
        .ok_or_else(|| Refusal::new(Cause::NotCaughtUp, BETWEEN_NAMES))
}

/// Runs `check` on a confirmed state of the directory, with the machine's name in that state. The inner result is that
/// of `check`. The outer error says why nothing can be decided now.
///
/// A recent confirmation is enough to permit. A refusal is final for the call, so it is checked again with a new
/// confirmation: an operator may have just added the missing rule.
async fn decide_with_confirmed_directory<T, E>(
    machine: &Machine,
    check: impl Fn(&ConfirmedDirectory, &str) -> Result<T, E>,
) -> Result<Result<T, E>, Refusal> {
    let confirmations = &machine.host.confirmations;
    let check_in = |directory: ConfirmedDirectory| name_in(machine, &directory).map(|name| check(&directory, name));
    if let Some(Ok(Ok(permitted))) = confirmations.current_if_valid().map(&check_in) {
        return Ok(Ok(permitted));
    }
    let newest = Box::pin(confirmations.confirm()).await;
    check_in(newest.ok_or_else(|| Refusal::new(Cause::NotCaughtUp, UNCONFIRMED))?)
}
