//! What a new machine begins with: the active module and the limits of another machine, or the cluster's default limits.

use std::time::{Duration, Instant};

use bytes::Bytes;
use telegraft_machine::{Limits, MachineReader, ModuleRecord};
use telegraft_proto::{
    internal::{self, ModuleChunk, SetLimits, command::Body},
    v1::{
        ActivateModule, SetMachineLimits, UploadModule, machines_client::MachinesClient, modules_client::ModulesClient,
    },
};
use tonic::{Status, transport::Channel};

use super::{Machine, Machines, limits::to_client};
use crate::{
    host::state::HostState,
    refusal::Refusal,
    routing::reads::read_blocking,
    transport::peers::{identity::introduced, refusals},
};

/// Bytes of a module in one message to another host.
const UPLOAD_BYTES: usize = 256 << 10;

/// The cluster's default limits, if the machine has not got any limits yet, because its creation was interrupted.
fn owed_limits(machine: &Machine) -> Result<Option<Limits>, Refusal> {
    let Some(template) = Template::of_cluster(&machine.host) else { return Ok(None) };
    Ok((!read_blocking(|| machine.reader.has_limits())?).then_some(template.limits))
}

/// The applied index, the limits that hold for a machine or that its first activation sets, and the size of its data.
pub fn limits_of(machine: &Machine) -> Result<(u64, Limits, u64), Refusal> {
    let owed = owed_limits(machine)?;
    let (index, limits, used) = read_blocking(|| machine.reader.limits())?;
    Ok((index, owed.unwrap_or(limits), used))
}

/// The entry that sets some limits. If it is a machine's first, it sets the others to the cluster's defaults.
///
/// # Errors
///
/// Fails if the machine's database cannot be read, or if this replica may be behind.
pub async fn setting(machine: &Machine, asked: internal::Limits, deadline: Instant) -> Result<SetLimits, Refusal> {
    if owed_limits(machine)?.is_none() {
        return Ok(SetLimits { limits: Some(asked) });
    }
    // A replica that is behind must not overwrite limits that it has not seen yet.
    machine.until_current(deadline).await?;
    Ok(SetLimits { limits: Some(owed_limits(machine)?.map_or(asked, |owed| Limits::from(&asked).or(owed).into())) })
}

/// The limits and the module for a new machine.
pub struct Template {
    limits: Limits,
    /// The module, and the machine that has its bytes.
    module: Option<(ModuleRecord, MachineReader)>,
}

impl Template {
    /// The cluster's default limits; `None` if it has none.
    pub fn of_cluster(host: &HostState) -> Option<Self> {
        host.directory.current().default_limits.map(|_| Self { limits: host.initial_limits(), module: None })
    }

    /// The limits and the active module of a machine.
    pub fn of(machine: &Machine) -> Result<Self, Refusal> {
        Ok(match machine.reader.active() {
            Some(active) => {
                Self { limits: active.limits, module: Some((active.record.clone(), machine.reader.clone())) }
            }
            None => Self { limits: limits_of(machine)?.1, module: None },
        })
    }

    /// Gives a new machine the limits and the module.
    pub async fn apply(self, machines: &Machines, name: &str, timeout: Option<Duration>) -> Result<(), Refusal> {
        if let Some(peer) = machines.elsewhere(name, false) {
            let applied = self.apply_elsewhere(&machines.shared().host, peer.channel.clone(), name, timeout).await;
            return applied.map_err(|status| refusals::for_client(&status));
        }
        let calls = machines.named(name).await?;
        // The first activation sets the limits too, but a large module needs them before that.
        if self.module.as_ref().is_none_or(|(record, _)| record.size > Limits::DEFAULT.module_bytes) {
            let set = SetLimits { limits: Some(self.limits.into()) };
            calls.change(Body::SetLimits(set), calls.writes.deadline(timeout)).await?;
        }
        let Some((record, reader)) = self.module else { return Ok(()) };
        let head = ModuleChunk {
            digest: Bytes::copy_from_slice(&record.digest.0),
            size: record.size,
            name: record.name,
            version: record.version,
            schema: record.schema,
            ..ModuleChunk::default()
        };
        let bytes = || read_blocking(|| reader.module_bytes(&record.digest)).map(Bytes::from);
        calls.replicate_module(&machines.directory.writes, (&head, self.limits), bytes, timeout).await?;
        calls.activate_module(record.digest, record.reuse, self.limits, timeout).await.map(drop)
    }

    /// The same for a machine without a replica on this host.
    async fn apply_elsewhere(
        self,
        host: &HostState,
        channel: Channel,
        name: &str,
        timeout: Option<Duration>,
    ) -> Result<(), Status> {
        let limits = Some(to_client(self.limits));
        let set = introduced(host, SetMachineLimits { machine: name.to_owned(), limits }, timeout);
        MachinesClient::new(channel.clone()).set_limits(set).await?;
        let Some((record, reader)) = self.module else { return Ok(()) };
        let bytes = read_blocking(|| reader.module_bytes(&record.digest))?;
        let parts: Vec<_> = bytes.chunks(UPLOAD_BYTES).map(|part| part.to_vec().into()).collect();
        let parts = parts.into_iter().map({
            let machine = name.to_owned();
            move |data| UploadModule { machine: machine.clone(), data }
        });
        let mut modules = ModulesClient::new(channel);
        modules.upload(introduced(host, tokio_stream::iter(parts), timeout)).await?;
        let (digest, reuse) = (record.digest.to_string(), record.reuse);
        let activate = ActivateModule { machine: name.to_owned(), digest, reuse };
        modules.activate(introduced(host, activate, timeout)).await.map(drop)
    }
}
