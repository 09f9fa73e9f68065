//! What operators do with the settings of a machine, which are in its log, and of a prefix, which are in the directory.

use std::{collections::BTreeSet, time::Instant};

use prost::Message as _;
use telegraft_directory::{Permission, State, check_machines};
use telegraft_ports::settings::{check, fit_limits, too_many_message};
use telegraft_proto::{
    Selector,
    internal::{self, ChangeRules, ChangedSettings, Rule, RuleKind, command::Body},
    v1::{AwaitSettings, ChangePrefixSettings, ChangeSettings, ChangedPrefixSettings, Setting, SettingList},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_replica::routing::reads::read_blocking;
use tonic::Code;

use super::{
    directory_handle::DirectoryHandle,
    inheritance::until_inherited,
    resolved::{MachineResolver, ResolvedMachine},
};
use crate::requester::Requester;

/// The settings that a machine's module sees on this host.
pub fn machine_settings(machine: &ResolvedMachine) -> Result<SettingList, Refusal> {
    machine.check_not_halted()?;
    let (index, settings) = read_blocking(|| machine.reader.settings())?;
    machine.check_name()?;
    let settings =
        settings.into_iter().map(|(name, (value, source))| Setting { name, value, source: source.name().into() });
    Ok(SettingList { settings: settings.collect(), index })
}

/// Changes a machine's own settings. Returns all that its module sees afterwards.
pub async fn change(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: ChangeSettings,
) -> Result<SettingList, Refusal> {
    let ChangeSettings { machine: name, set, unset } = request;
    let machine = &machine.fenced_for(&requester.who).await?;
    // A revision's empty change only raises the fence, so the audit log does not get it.
    if requester.who.fence().is_some() && set.is_empty() && unset.is_empty() {
        submit(machine, internal::ChangeSettings::default(), requester.deadline()).await?;
        return machine_settings(machine);
    }
    check_change(&set, &unset)?;
    machine.check_not_halted()?;
    requester.require_rules().await?;
    let names = set.iter().map(|setting| setting.name.clone()).chain(unset.iter().map(|name| format!("unset {name}")));
    let detail = names.collect::<Vec<_>>().join(", ");
    let set = set.into_iter().map(|Setting { name, value, .. }| internal::Setting { name, value }).collect();
    let changed = submit(machine, internal::ChangeSettings { set, unset }, requester.deadline());
    let index = requester.audited("setting.change", &name, &detail, changed).await?;
    let list = machine_settings(machine).map_err(Refusal::with_unknown_outcome)?;
    Ok(SettingList { index: list.index.min(index), ..list })
}

/// Has a change of a machine's own settings applied. Returns its log index.
pub(super) async fn submit(
    machine: &ResolvedMachine,
    change: internal::ChangeSettings,
    deadline: Instant,
) -> Result<u64, Refusal> {
    let (index, reply) = machine.change(Body::ChangeSettings(change), deadline).await?;
    let reply = ChangedSettings::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
    if reply.are_too_many {
        Err(Refusal::new(Cause::Rejected(Code::ResourceExhausted), too_many_message()))
    } else {
        Ok(index)
    }
}

/// The settings that a prefix and the shorter ones give machines.
pub async fn prefix_settings(
    directory: &DirectoryHandle,
    requester: &Requester<'_>,
    pattern: &str,
) -> Result<SettingList, Refusal> {
    permit_prefix(requester, Permission::Inspect, pattern)?;
    Ok(SettingList {
        settings: settings_for_pattern(&*directory.current_state(requester.deadline()).await?, pattern),
        index: 0,
    })
}

/// Changes the settings of a prefix. Its machines take them afterwards.
pub async fn change_prefix(
    requester: &Requester<'_>,
    request: ChangePrefixSettings,
) -> Result<ChangedPrefixSettings, Refusal> {
    let ChangePrefixSettings { machines: pattern, set, unset } = request;
    let prefix = permit_prefix(requester, Permission::Machines, &pattern)?;
    check_change(&set, &unset)?;
    let put = set.into_iter().map(|Setting { name, value, .. }| Rule { name, value, ..Rule::default() }).collect();
    let change =
        ChangeRules { kind: RuleKind::Setting.into(), machines: pattern.clone(), put, remove: unset, replaces: None };
    let version = requester.change_rules(change).await?;
    let directory = requester.host.directory.current();
    if directory.index < version {
        return Err(Refusal::new(Cause::NotCaughtUp, "the change is made, but this host has not applied it yet")
            .with_unknown_outcome());
    }
    let machines = directory.machines_with_prefix(prefix, None).map(|machine| machine.name.clone()).collect();
    Ok(ChangedPrefixSettings { settings: settings_for_pattern(&directory, &pattern), machines, version })
}

/// Waits until a machine has taken a change of a prefix.
pub async fn until_taken(
    resolver: &MachineResolver,
    requester: &Requester<'_>,
    request: AwaitSettings,
) -> Result<(), Refusal> {
    let deadline = requester.deadline();
    if !requester.host.directory.wait_until(deadline, |state| state.index >= request.version).await {
        return Err(Refusal::new(Cause::NotCaughtUp, "this host does not know that change: ask another host"));
    }
    let machine = resolver.resolve_for_calls(&request.machine).await?;
    machine.check_not_halted()?;
    // A replica that is behind may have the new values from before the previous change.
    machine.until_current(deadline).await?;
    until_inherited(requester.host, &machine.group, &machine.reader, deadline).await
}

/// Refuses a caller that lacks a permission for all machines of a pattern. Returns its prefix.
pub fn permit_prefix<'p>(
    requester: &Requester<'_>,
    permission: Permission,
    pattern: &'p str,
) -> Result<&'p str, Refusal> {
    // The pattern is checked like a name. A grant covers it only if the grant's own prefix is the beginning of the
    // pattern's.
    requester.permit(permission, pattern)?;
    check_machines(pattern).map_err(Refusal::bad_call)?;
    Selector(pattern).prefix().ok_or_else(|| Refusal::bad_call("`machines` must end with *"))
}

/// The settings that the machines of a pattern get from prefixes, each with the prefix that it comes from.
fn settings_for_pattern(directory: &State, pattern: &str) -> Vec<Setting> {
    let setting =
        |rule: &Rule| Setting { name: rule.name.clone(), value: rule.value.clone(), source: rule.machines.clone() };
    directory.settings(pattern).into_iter().map(setting).collect()
}

/// Refuses a change that is empty or too large, has an invalid name or value, or names a setting twice.
fn check_change(set: &[Setting], unset: &[String]) -> Result<(), Refusal> {
    let set = || set.iter().map(|setting| (&*setting.name, &*setting.value));
    let unset = || unset.iter().map(|name| (&**name, ""));
    let mut names = BTreeSet::new();
    for (name, value) in set().chain(unset()) {
        check(name, value).map_err(Refusal::bad_call)?;
        if !names.insert(name) {
            return Err(Refusal::bad_call(format!("the setting {name} is named twice")));
        }
    }
    if names.is_empty() {
        return Err(Refusal::bad_call("the request changes no setting"));
    }
    if fit_limits(set()) && fit_limits(unset()) { Ok(()) } else { Err(Refusal::bad_call(too_many_message())) }
}
