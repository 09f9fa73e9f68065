//! Answers the request with which a module ends a user's logins. It reaches only the project that has the machine. A
//! repetition also ends the logins that have begun meanwhile, which is safe.

use std::sync::Weak;

use telegraft_directory::{ClusterFeature, USER_BYTES_MAX, command};
use telegraft_machine::Attempt;
use telegraft_proto::{
    Selector,
    internal::{EndLogins, directory_command::Body},
    v1::{HttpResponse, OutgoingCall, outgoing_call::Target},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::{Machine, Machines};
use telegraft_site::sign_in::END_URL;

use crate::permits::name_in;

/// Whether a call is a request to end a user's logins. The host answers it itself, and sends nothing.
pub fn is_end_request(call: &OutgoingCall) -> bool {
    matches!(&call.target, Some(Target::Request(request)) if request.url == END_URL)
}

/// Makes one attempt to end the logins of the principal `user` in the project that has the calling machine.
pub async fn end_logins(machines: &Weak<Machines>, machine: &Machine, user: &[u8]) -> Attempt {
    match submit(machines, machine, user).await {
        Ok(()) => Attempt::Responded(HttpResponse { status: 204, ..HttpResponse::default() }, 0),
        Err(refusal) if refusal.cause == Cause::BadCall => Attempt::Refused(refusal.full_message()),
        Err(refusal) => Attempt::Postponed(refusal.full_message()),
    }
}

/// Carries out a module's request to end all logins of `user`, a principal in UTF-8, in the project that `machine`
/// belongs to. Returns once the directory has applied that.
async fn submit(machines: &Weak<Machines>, machine: &Machine, user: &[u8]) -> Result<(), Refusal> {
    let Some(user) = str::from_utf8(user).ok().filter(|user| (1..=USER_BYTES_MAX).contains(&user.len())) else {
        return Err(Refusal::bad_call("logins are ended by their user's principal"));
    };
    let machines =
        machines.upgrade().ok_or_else(|| Refusal::new(Cause::StartingOrStopping, "this host is stopping"))?;
    let deadline = machine.writes.deadline(None);
    let directory = machines.directory.current_state(deadline).await?;
    let name = name_in(machine, &directory)?;
    let project =
        directory.projects().find(|project| project.machines.iter().any(|selector| Selector(selector).covers(name)));
    let project = match project {
        Some(project) if directory.supports(ClusterFeature::Logins) => project,
        _ => return Err(Refusal::bad_call(format!("the machine {name} belongs to no project with sign-in"))),
    };
    let time_us = machine.host.clock.now_us();
    let end = EndLogins { project: project.name, principal: user.to_owned(), only: None, time_us };
    machines.directory.replica.writes.submit(command(Body::EndLogins(end)), deadline).await.map(drop)
}
