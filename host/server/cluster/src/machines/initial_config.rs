//! What a new machine begins with: the active module, the limits and the own settings of another machine, or the
//! cluster's default limits. Its creator carries this out. What it gets from a template is in `inheritance` and
//! `setup`.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt as _;
use telegraft_machine::{Limits, MachineReader, ModuleRecord, SettingSource};
use telegraft_project::losses::ALL_LOSSES;
use telegraft_proto::{
    internal::{self, ChangeSettings, ModuleChunk, SetLimits, Setting, command::Body},
    v1::{
        self, ActivateModule, SetMachineLimits, UploadModule, machines_client::MachinesClient,
        modules_client::ModulesClient, settings_client::SettingsClient,
    },
};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_member::{
    calling::{identity::request_with_identity, refusals},
    host::state::HostState,
};
use telegraft_server_replica::routing::reads::read_blocking;
use tonic::{Status, transport::Channel};

use super::{
    Machine,
    failover::{Attempt, Effect},
    forwarding::Forwarding,
    inheritance::until_inherited,
    limits::to_client,
    resolved::MachineResolver,
    settings,
};

/// Bytes of a module in one message to another host.
const UPLOAD_BYTES: usize = 256 << 10;

/// The cluster's default limits, if the machine should have got them and has not, because its creation was interrupted.
fn owed_limits(machine: &Machine) -> Result<Option<Limits>, Refusal> {
    let Some(beginning) = InitialConfig::from_cluster_defaults(&machine.host) else { return Ok(None) };
    Ok((!read_blocking(|| machine.reader.has_limits())?).then_some(beginning.limits))
}

/// A machine's limits, as of one applied entry.
pub struct EffectiveLimits {
    /// The index of that entry.
    pub index: u64,
    /// The limits that hold for the machine, or that its first activation will set.
    pub limits: Limits,
    /// The logical size of the machine's data, in bytes.
    pub used_bytes: u64,
}

/// Reads a machine's limits on this host.
pub fn effective_limits(machine: &Machine) -> Result<EffectiveLimits, Refusal> {
    let owed = owed_limits(machine)?;
    let telegraft_machine::LimitsAndUsage { index, limits, data_bytes: used } =
        read_blocking(|| machine.reader.limits())?;
    Ok(EffectiveLimits { index, limits: owed.unwrap_or(limits), used_bytes: used })
}

/// The entry that sets some limits. If it is a machine's first, it sets the others to the cluster's defaults.
///
/// # Errors
///
/// Fails if the machine's database cannot be read, or if this replica may be behind.
pub async fn set_limits_entry(
    machine: &Machine,
    requested: internal::Limits,
    deadline: Instant,
) -> Result<SetLimits, Refusal> {
    if machine.host.directory.current().template_limits(&machine.host.machine_name(machine.group.id)).is_some() {
        // The template's limits must be in the log first, so that the operator's change overrides them and not the
        // reverse.
        until_inherited(&machine.host, &machine.group, &machine.reader, deadline).await?;
    }
    if owed_limits(machine)?.is_none() {
        return Ok(SetLimits { limits: Some(requested) });
    }
    // A replica that is behind must not overwrite limits that it has not seen yet.
    machine.until_current(deadline).await?;
    let limits = match owed_limits(machine)? {
        Some(defaults) => Limits::from(&requested).or(defaults).into(),
        None => requested,
    };
    Ok(SetLimits { limits: Some(limits) })
}

/// The limits, the settings and the module for a new machine.
pub struct InitialConfig {
    limits: Limits,
    settings: Vec<Setting>,
    /// The module, and the machine that has its bytes.
    module: Option<(ModuleRecord, MachineReader)>,
}

impl InitialConfig {
    /// The cluster's default limits; `None` if it has none.
    pub fn from_cluster_defaults(host: &HostState) -> Option<Self> {
        host.directory.current().default_limits.map(|_| Self {
            limits: host.initial_limits(),
            settings: Vec::new(),
            module: None,
        })
    }

    /// Copies the limits, the settings and the active module of a machine, for a new machine called `name`. Settings
    /// that come from a prefix are left out, since the new machine inherits those of its own name.
    pub fn copied_from(machine: &Machine, name: &str) -> Result<Self, Refusal> {
        let directory = machine.host.directory.current();
        let is_inherited = |setting: &str| directory.settings(name).iter().any(|rule| rule.name == setting);
        let settings = read_blocking(|| machine.reader.settings())?.1.into_iter();
        let settings = settings.filter(|(name, (_, source))| match source {
            SettingSource::Own => true,
            SettingSource::Prefix => false,
            SettingSource::Restored => !is_inherited(name),
        });
        let settings = settings.map(|(name, (value, _))| Setting { name, value }).collect();
        Ok(match machine.reader.active() {
            Some(active) => {
                Self { limits: active.limits, settings, module: Some((active.record.clone(), machine.reader.clone())) }
            }
            None => Self { limits: effective_limits(machine)?.limits, settings, module: None },
        })
    }

    /// Gives a new machine the limits, the settings and the module.
    pub async fn apply(
        mut self,
        resolver: &MachineResolver,
        forwarding: &Forwarding,
        who: &Who,
        name: &str,
        timeout: Option<Duration>,
    ) -> Result<(), Refusal> {
        let template_limits = forwarding.host.directory.current().template_limits(name);
        if let Some((limits, _)) = &template_limits {
            self.limits = Limits::from(limits).or(self.limits);
        }
        if let Some(peer) = forwarding.forwarding_target(name, false) {
            let host = &*forwarding.host;
            // Each attempt repeats all changes, which is harmless: they set values.
            let send = |attempt: Attempt| {
                self.apply_elsewhere(host, who, attempt.peer.channel.clone(), name, attempt.timeout).boxed()
            };
            let applied = forwarding.failover(name, Effect::Change, timeout).run(peer, send).await;
            return applied.map_err(|status| refusals::for_client(&status));
        }
        let machine = resolver.resolve_for_reading(name).await?.fenced_for(who).await?;
        if !self.settings.is_empty() {
            let change = ChangeSettings { set: self.settings, unset: Vec::new() };
            settings::submit(&machine, change, machine.writes.deadline(timeout)).await?;
        }
        // The first activation sets the limits too, which usually saves this entry. But the upload of a large module
        // needs the limits earlier, and a template's module may be activated before this one.
        let is_small = |(record, _): &(ModuleRecord, _)| record.size <= Limits::DEFAULT.module_bytes;
        if template_limits.is_some() || !self.module.as_ref().is_some_and(is_small) {
            let set = SetLimits { limits: Some(self.limits.into()) };
            machine.change(Body::SetLimits(set), machine.writes.deadline(timeout)).await?;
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
        machine.replicate_module(&resolver.directory.replica.writes, &head, self.limits, bytes, timeout).await?;
        let options = ActivateModule { reuse: record.reuse, ..first_activation() };
        machine.activate_module(record.digest, &options, self.limits, timeout).await.map(drop)
    }

    /// Like [`Self::apply`], for a machine without a replica on this host: makes the changes through the API of another
    /// host.
    async fn apply_elsewhere(
        &self,
        host: &HostState,
        who: &Who,
        channel: Channel,
        name: &str,
        timeout: Option<Duration>,
    ) -> Result<(), Status> {
        let limits = Some(to_client(self.limits));
        let mut set = request_with_identity(host, SetMachineLimits { machine: name.to_owned(), limits }, timeout);
        // The default limits of a revision's new machine must not replace those of a later revision.
        if who.fence().is_some() {
            who.forward(set.metadata_mut());
        }
        MachinesClient::new(channel.clone()).set_limits(set).await?;
        if !self.settings.is_empty() {
            let set = self.settings.iter().cloned().map(|Setting { name, value }| v1::Setting {
                name,
                value,
                source: String::new(),
            });
            let change = v1::ChangeSettings { machine: name.to_owned(), set: set.collect(), unset: Vec::new() };
            SettingsClient::new(channel.clone()).change(request_with_identity(host, change, timeout)).await?;
        }
        let Some((record, reader)) = &self.module else { return Ok(()) };
        let bytes = read_blocking(|| reader.module_bytes(&record.digest))?;
        let parts: Vec<_> = bytes.chunks(UPLOAD_BYTES).map(|part| part.to_vec().into()).collect();
        let parts = parts.into_iter().map({
            let machine = name.to_owned();
            move |data| UploadModule { machine: machine.clone(), data }
        });
        let mut modules = ModulesClient::new(channel);
        modules.upload(request_with_identity(host, tokio_stream::iter(parts), timeout)).await?;
        let digest = record.digest.to_string();
        let reuse = record.reuse;
        let activate = ActivateModule { machine: name.to_owned(), digest, reuse, ..first_activation() };
        modules.activate(request_with_identity(host, activate, timeout)).await.map(drop)
    }
}

/// The options for a new machine's module. It may replace that of a template, whose data nobody has seen yet.
fn first_activation() -> ActivateModule {
    ActivateModule { allowed_losses: vec![ALL_LOSSES.to_owned()], ..ActivateModule::default() }
}
