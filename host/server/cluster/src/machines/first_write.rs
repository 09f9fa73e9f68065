//! Creates a machine for the first write to its name, where a template allows that. Owns which writes may: only those
//! that the template's module could take, from a caller with the permission. The directory checks the quota, and makes
//! one machine of several such requests.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use prost_reflect::DynamicMessage;
use telegraft_directory::{ClusterFeature, Permission, has_replica, machine_name_mistake};
use telegraft_proto::internal::{Actor, Call, ClusterModule, CreateMachine, MachineRecord, directory_command::Body};
use telegraft_retry::Backoff;
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{AppliedStatus, Cause, Refusal};
use telegraft_wasm::Service;
use tokio::task::spawn_blocking;
use tonic::Code;

use super::{directory_handle::DirectoryHandle, template_services::TemplateServices};
use crate::modules::json::check_maps;

/// Pauses before the directory is asked again, after its leader has changed.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(100));

/// What is known of a machine that a first write would create.
pub struct TemplateModule {
    /// The module of its template.
    pub module: ClusterModule,
    /// The module's services.
    pub service: Arc<Service>,
}

impl TemplateModule {
    /// Refuses a call that is no write of the module, or whose payload is not the method's request.
    async fn check(&self, Call { method, payload }: &Call) -> Result<(), Refusal> {
        if self.service.bytes.is_empty() {
            return Ok(());
        }
        let Some(declared) = self.service.method(method) else {
            let message =
                format!("the module `{}` of the machine's template has no method `{method}`", self.module.name);
            return Err(Refusal::new(Cause::NotServed, message));
        };
        if declared.query {
            return Err(Refusal::bad_call(format!("`{method}` is a read, and only a write creates a machine")));
        }
        let pool = &self.service.pool;
        // A payload that cannot be checked safely here is left to the module.
        let Some(input) = pool.get_message_by_name(&declared.input) else { return Ok(()) };
        if check_maps(pool).is_err() {
            return Ok(());
        }
        let payload = payload.clone();
        let decoded = spawn_blocking(move || DynamicMessage::decode(input, payload).map(drop)).await;
        let decoded = decoded.map_err(|e| Refusal::panicked("the check of a first write", e))?;
        decoded.map_err(|e| Refusal::bad_call(format!("the payload is no `{}`", declared.input)).caused_by(e))
    }
}

/// Creates machines for their first writes. Cheap to clone.
#[derive(Clone)]
pub struct FirstWrites {
    directory: DirectoryHandle,
    template_services: Arc<TemplateServices>,
}

impl FirstWrites {
    pub(super) fn new(directory: DirectoryHandle, template_services: TemplateServices) -> Self {
        Self { directory, template_services: Arc::new(template_services) }
    }

    /// Describes a machine that does not exist, if a first write would create it. Cheap for one that this host knows.
    ///
    /// # Errors
    ///
    /// Fails if this host cannot describe the template's module.
    pub async fn module_for_first_write(&self, name: &str) -> Result<Option<TemplateModule>, Refusal> {
        let host = &self.directory.host;
        let directory = host.directory.current();
        if directory.machine(name).is_some() || directory.templates.is_empty() || machine_name_mistake(name).is_some() {
            return Ok(None);
        }
        let directory = self.directory.state_after_lookup(name).await;
        // Another first write may have just created it on other hosts, to which this call can no longer be forwarded.
        let is_new_elsewhere = |record: &Arc<MachineRecord>| record.takes_module && !has_replica(record, host.id());
        if directory.creating_template(name).is_none() || !directory.machine(name).is_none_or(is_new_elsewhere) {
            return Ok(None);
        }
        Box::pin(self.template_module(name)).await
    }

    /// The module that templates give a new machine with this name, with its services.
    ///
    /// # Errors
    ///
    /// Fails if this host cannot describe the module.
    pub async fn template_module(&self, name: &str) -> Result<Option<TemplateModule>, Refusal> {
        let Some(module) = self.directory.host.directory.current().template_module(name).cloned() else {
            return Ok(None);
        };
        let service = self.template_services.get_or_describe(&module).await?;
        Ok(Some(TemplateModule { module, service }))
    }

    /// Refuses a caller whose write would not create the missing machine `name`. `unknown` is the refusal of a call to
    /// it.
    ///
    /// # Errors
    ///
    /// Returns `unknown`, with a hint if only the permission is missing.
    pub fn permit_first_write(&self, who: &Who, name: &str, unknown: Refusal) -> Result<(), Refusal> {
        let host = &self.directory.host;
        let creates =
            unknown.cause == Cause::NoSuchTarget && host.directory.current().creating_template(name).is_some();
        if !creates || !who.may(host, Permission::Write, name) {
            return Err(unknown);
        }
        if who.may(host, Permission::Create, name) {
            return Ok(());
        }
        let message =
            format!("{}, and a write creates it only for a caller with the permission `create`", unknown.message);
        Err(Refusal { message, ..unknown })
    }

    /// Creates a machine for a permitted caller's `call`, unless it exists by now. Returns when this host knows of it.
    /// `sender` is `None` for a client.
    ///
    /// # Errors
    ///
    /// Fails if the call is invalid, or if the directory refuses. The call has not been applied in any case.
    pub async fn create_by_write(
        &self,
        who: &Who,
        name: &str,
        call: &Call,
        sender: Option<CallSender>,
        deadline: Instant,
    ) -> Result<MachineRecord, Refusal> {
        let host = &self.directory.host;
        let awaited = self.template_module(name).await?;
        awaited.ok_or_else(|| host.unknown_machine(name))?.check(call).await?;
        let directory = host.directory.current();
        if directory.machine(name).is_none() {
            // Writes beyond the quota, or to a name that a restore awaits, must not fill the directory's log.
            directory.check_first_write(name).map_err(|rejection| refusal_for_writer(Refusal::rejected(rejection)))?;
        }
        let sender = sender.unwrap_or_default();
        let asked_us = if directory.supports(ClusterFeature::MachineDrops) { sender.time_us } else { 0 };
        let asked_by = if directory.supports(ClusterFeature::OrderedDrops) { sender.group } else { 0 };
        let create = CreateMachine {
            name: name.to_owned(),
            down: host.hosts_to_avoid(),
            by_write: true,
            asked_us,
            asked_by,
            ..CreateMachine::default()
        };
        // An open host does not note where anonymous writes come from, and an empty actor would stand for a host.
        let unknown = || Actor { address: "unknown".to_owned(), ..Actor::default() };
        let actor = who.actor().map(|actor| if actor == Actor::default() { unknown() } else { actor });
        let mut backoff = RETRY_PAUSES;
        let created: MachineRecord = loop {
            match self.directory.ask(actor.clone(), Body::CreateMachine(create.clone()), deadline).await {
                Err(refusal) if refusal.cause == Cause::LeaderChanged && Instant::now() + backoff.max() < deadline => {
                    tokio::time::sleep(backoff.next_pause()).await;
                }
                answer => break answer.map_err(refusal_for_writer)?,
            }
        };
        if !host.directory.wait_until(deadline, |state| state.last_group >= created.group).await {
            return Err(Refusal::new(Cause::NotCaughtUp, "this host does not know the new machine yet: try again"));
        }
        Ok(created)
    }
}

/// The machine whose outgoing call is a first write.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallSender {
    /// Its group.
    pub group: u64,
    /// The time of the write that has made the call, in microseconds since the Unix epoch.
    pub time_us: u64,
}

/// Translates a refusal by the directory for the client whose write was to create a machine. Leaves out the directory's
/// index, leader and outcome, which the client would take for those of its machine.
fn refusal_for_writer(refusal: Refusal) -> Refusal {
    let cause = match refusal.cause {
        Cause::Rejected(Code::ResourceExhausted) => Cause::QuotaUsed,
        Cause::Rejected(Code::NotFound) => Cause::NoSuchTarget,
        // The only precondition of a first write is that no restore awaits its name.
        Cause::Rejected(Code::FailedPrecondition) => Cause::Restoring,
        Cause::Rejected(_) => Cause::BadCall,
        other => {
            let message = "the machine could not be created now, so the write was not applied";
            let failed = Refusal::new(other, format!("{message} (the cluster's directory: {})", refusal.message));
            return Refusal { retry_ms: refusal.retry_ms, applied: AppliedStatus::No, ..failed };
        }
    };
    Refusal::new(cause, refusal.message)
}
