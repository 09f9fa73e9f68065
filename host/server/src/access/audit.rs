//! Records actions on machines in the audit log. They change another group than the directory's, which has the audit log, so
//! the record is written first and its outcome afterwards: no action takes effect without a record.

use std::time::Duration;

use prost::Message as _;
use telegraft_directory::{DONE, MAIN_NAME, command, command_by};
use telegraft_ports::{chain, cut};
use telegraft_proto::internal::{Actor, AuditRecord, BeginAction, EndAction, directory_command::Body};

use super::who::Who;
use crate::{
    host::state::HostState,
    refusal::{Applied, Refusal},
    routing::writes::Writes,
};

/// Maximum length of a record's details, in bytes.
const DETAIL_BYTES_MAX: usize = 256;

/// An action on a machine.
pub struct Action<'a> {
    /// Who has requested it.
    pub who: &'a Who,
    /// Its name in the audit log, such as `module.activate`.
    pub name: &'static str,
    /// The machine's name; empty for `main`.
    pub machine: &'a str,
    /// A description for people.
    pub detail: String,
}

impl Action<'_> {
    /// Records the action, and then runs `work`. An anonymous caller of an open host is not recorded: there is no name to add
    /// to what the machine's history says.
    ///
    /// # Errors
    ///
    /// Returns the refusal of `work`. If the record cannot be written, `work` does not run.
    pub async fn audited<T>(
        self,
        (host, directory): (&HostState, &Writes),
        timeout: Option<Duration>,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let is_named = self.who.identity().is_some() || host.settings.access.required;
        let actor = self.who.actor().filter(|_| is_named);
        if actor.is_none() {
            return work.await;
        }
        // The audit log is bounded, and this line outlasts a caller that floods it.
        let Actor { principal, address, .. } = actor.clone().unwrap_or_default();
        tracing::info!(principal, address, action = self.name, machine = self.machine, detail = self.detail, "audit");
        let target = if self.machine.is_empty() { MAIN_NAME } else { self.machine }.to_owned();
        let detail = cut(&self.detail, DETAIL_BYTES_MAX).to_owned();
        let begin = command_by(actor, Body::BeginAction(BeginAction { action: self.name.to_owned(), target, detail }));
        let (_, reply) = directory.submit(begin, directory.deadline(timeout)).await.map_err(|refusal| {
            Refusal::new(refusal.cause.clone(), "nothing was done, because the audit log cannot be written")
                .caused_by(refusal)
        })?;
        let number = AuditRecord::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))?.number;
        let result = work.await;
        let outcome = match &result {
            Ok(_) => DONE,
            Err(refusal) if refusal.applied == Applied::No => "failed",
            Err(_) => return result,
        };
        // The caller does not wait for this: its action is over, whatever happens to the record.
        let directory = directory.clone();
        tokio::spawn(async move {
            let end = command(Body::EndAction(EndAction { number, outcome: outcome.to_owned() }));
            if let Err(refusal) = directory.submit(end, directory.deadline(None)).await {
                tracing::warn!(number, outcome, refusal = %chain(&refusal), "the audit log may lack an action's outcome");
            }
        });
        result
    }
}
