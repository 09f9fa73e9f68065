//! Answers the request with which a module ends a user's logins. It reaches only the project that has the machine. A repetition
//! also ends the logins that have begun meanwhile, which is safe.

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

/// Whether a call is such a request.
pub fn is_ending(call: &OutgoingCall) -> bool {
    matches!(&call.target, Some(Target::Request(asked)) if asked.url == END_URL)
}

/// Makes one attempt for the machine `from`.
pub async fn end(machines: &Weak<Machines>, from: &Machine, user: &[u8]) -> Attempt {
    match submit(machines, from, user).await {
        Ok(()) => Attempt::Responded(HttpResponse { status: 204, ..HttpResponse::default() }, 0),
        Err(refusal) if refusal.cause == Cause::BadCall => Attempt::Refused(refusal.told()),
        Err(refusal) => Attempt::Postponed(refusal.told()),
    }
}

async fn submit(machines: &Weak<Machines>, from: &Machine, user: &[u8]) -> Result<(), Refusal> {
    let Some(user) = str::from_utf8(user).ok().filter(|user| (1..=USER_BYTES_MAX).contains(&user.len())) else {
        return Err(Refusal::bad_call("logins are ended by their user's principal"));
    };
    let machines = machines.upgrade().ok_or_else(|| Refusal::new(Cause::Stopping, "this host is stopping"))?;
    let deadline = from.writes.deadline(None);
    let directory = machines.current_directory(deadline).await?;
    let name = name_in(from, &directory)?;
    let project = directory.projects().find(|project| project.machines.iter().any(|own| Selector(own).covers(name)));
    let Some(project) = project.filter(|_| directory.supports(ClusterFeature::Logins)) else {
        return Err(Refusal::bad_call(format!("the machine {name} belongs to no project with sign-in")));
    };
    let time_us = from.host.clock.now_us();
    let end = EndLogins { project: project.name, principal: user.to_owned(), only: None, time_us };
    machines.directory().writes.submit(command(Body::EndLogins(end)), deadline).await.map(drop)
}
