//! The check before a release. Destinations, secrets and grants belong to a machine's name, so a machine that was
//! restored under another one may lack them, and a call that is refused fails for good.

use std::{collections::BTreeSet, time::Instant};

use telegraft_machine::{CallFilter, DROP_METHOD};
use telegraft_proto::v1::{CallList, CallState, ListedCall, outgoing_call::Target};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::resolved::ResolvedMachine;
use telegraft_server_outside::keys::KeyFile;
use telegraft_server_replica::routing::reads::read_blocking;
use telegraft_site::sign_in::END_URL;

use crate::permits::{self, authorize_write};

/// Number of calls that are read at once.
const PAGE_SIZE: usize = 1_000;
/// Maximum number of needs that are remembered as checked.
const CHECKED_MAX: usize = 1_000;
/// Number of causes at which the check ends.
const CAUSES_MAX: usize = 4;

/// What must be allowed for a call.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Requirement {
    /// A server, with the names of the secrets that it gets.
    Server(String, Vec<String>),
    /// A write of the machine with this name.
    Machine(String),
    /// A drop of the machine with this name.
    Drop(String),
}

impl Requirement {
    /// `None` for a call that needs no rule, such as one that ends logins.
    fn of_call(ListedCall { call, destination, .. }: ListedCall) -> Option<Self> {
        Some(match call?.target? {
            Target::Request(request) if request.url == END_URL => return None,
            Target::Request(request) => {
                let secrets = request.headers.into_iter().map(|header| header.secret);
                Self::Server(destination, secrets.filter(|name| !name.is_empty()).collect())
            }
            Target::Write(write) if write.method == DROP_METHOD => Self::Drop(write.machine),
            Target::Write(write) => Self::Machine(write.machine),
        })
    }

    /// Why the machine would be refused.
    async fn refusal_causes(&self, machine: &ResolvedMachine, keys: &KeyFile) -> Result<Vec<String>, Refusal> {
        match self {
            Self::Server(url, secrets) => permits::missing_rules(machine, keys, url, secrets).await,
            Self::Drop(name) => Ok(permits::authorize_drop(machine, name).await?.err().into_iter().collect()),
            Self::Machine(receiver) => match authorize_write(machine, receiver).await {
                Err(Refusal { cause: Cause::Denied, message, .. }) => Ok(vec![message]),
                allowed => allowed.map(|_| Vec::new()),
            },
        }
    }
}

/// Refuses the release of a held machine whose pending calls are not all allowed.
pub async fn check(machine: &ResolvedMachine, keys: &KeyFile, deadline: Instant) -> Result<(), Refusal> {
    machine.until_current(deadline).await?;
    if !machine.call_summary().held {
        return Ok(());
    }
    if !machine.group.until_visible(machine.group.newest_applied_index(), deadline).await {
        return Err(Refusal::new(Cause::NotCaughtUp, "the machine is busy"));
    }
    let name = machine.host.machine_name(machine.group.id);
    let causes = first_refusal_causes(machine, keys, &name, deadline).await?;
    if causes.is_empty() {
        return Ok(());
    }
    let causes: String = (1..).zip(&causes).map(|(number, cause)| format!(" ({number}) {cause}.")).collect();
    let message = format!(
        "{name} stays held, because pending calls would fail for good:{causes} Destinations, secrets and grants belong to a \
         machine's name. Set them up for {name}, or end the calls with `telegraft machine calls cancel --pending --machine \
         {name}`, which also takes --destination. That cannot be undone, and their handlers may make further calls, such as \
         refunds: list the calls before you release it again"
    );
    Err(Refusal::new(Cause::PreconditionFailed, message))
}

/// The first causes for which pending calls would be refused.
async fn first_refusal_causes(
    machine: &ResolvedMachine,
    keys: &KeyFile,
    name: &str,
    deadline: Instant,
) -> Result<Vec<String>, Refusal> {
    let mut checked = BTreeSet::new();
    let mut causes = Vec::new();
    let mut after = Some(0);
    while let Some(page_start) = after {
        let permit = machine.host.ports.bounds.begin_inspection().await?;
        // With a state in the filter, each page would visit all later calls of other states.
        let CallList { calls, next_page_token, .. } =
            read_blocking(|| machine.reader.list_calls(&CallFilter::default(), page_start, PAGE_SIZE))?;
        drop(permit);
        after = next_page_token.parse().ok();
        for need in
            calls.into_iter().filter(|listed| listed.state() == CallState::Pending).filter_map(Requirement::of_call)
        {
            if Instant::now() >= deadline {
                let message =
                    format!("{name} stays held: checking its pending calls needs a longer time limit (--timeout)");
                return Err(Refusal::new(Cause::PreconditionFailed, message));
            }
            if checked.contains(&need) {
                continue;
            }
            for cause in need.refusal_causes(machine, keys).await? {
                if !causes.contains(&cause) {
                    causes.push(cause);
                }
                if causes.len() == CAUSES_MAX {
                    return Ok(causes);
                }
            }
            if checked.len() == CHECKED_MAX {
                checked.clear();
            }
            checked.insert(need);
        }
    }
    Ok(causes)
}
