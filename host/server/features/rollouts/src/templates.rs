//! What operators do with templates, which are in the directory. This file checks the permissions and the values of a
//! change.

use telegraft_directory::{Permission, REPLICAS_DEFAULT, State};
use telegraft_machine::Limits;
use telegraft_ports::{Digest, truncate_text};
use telegraft_proto::{
    internal::{self, ChangeTemplate, ClusterModule, DropTemplate, TemplateRecord, directory_command::Body},
    v1::{self, ChangedTemplate, ModuleInfo, SetTemplate, Template},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{
    activations::cluster,
    machines::{
        Machines,
        limits::{to_client, validate_requested},
        settings::permit_prefix,
    },
    requester::Requester,
};

/// Maximum length of a limit's name that a refusal repeats, in bytes.
const NAME_BYTES_SHOWN_MAX: usize = 64;

/// Creates or changes a template. Its machines take new limits afterwards.
pub async fn set(
    machines: &Machines,
    requester: &Requester<'_>,
    request: SetTemplate,
) -> Result<ChangedTemplate, Refusal> {
    let SetTemplate { machines: pattern, module, reuse, limits, unset_limits, quota, replicas } = request;
    let limits = limits.filter(|limits| *limits != v1::Limits::default());
    let has_others = limits.is_some() || !unset_limits.is_empty() || quota.is_some() || replicas > 0;
    // A request without any part only makes the template exist, so that a rollout can give it a module.
    let is_for_module = !module.is_empty() || requester.who.may(requester.host, Permission::Modules, &pattern);
    let needed = if is_for_module && !has_others { Permission::Modules } else { Permission::Machines };
    let prefix = permit_prefix(requester, needed, &pattern)?;
    requester.require_templates().await?;
    let limits = limits.map(|limits| validate_requested(Some(limits))).transpose()?;
    let unset_limits = limits_mask(&unset_limits, limits.unwrap_or_default())?;
    let module = match &*module {
        "" => None,
        digest => {
            requester.permit(Permission::Modules, &pattern)?;
            Some(ClusterModule {
                reuse,
                ..cluster::find(machines, &machines.compiler, requester, digest, &pattern).await?
            })
        }
    };
    let change = ChangeTemplate { machines: pattern.clone(), module, limits, unset_limits, quota, replicas };
    check_module_size(&*machines.directory.current_state(requester.deadline()).await?, requester, &change)?;
    let (version, _) = requester.change_directory(Body::ChangeTemplate(change)).await?;
    let directory = requester.host.directory.current();
    if directory.index < version {
        let message = "the change is made, but this host has not applied it yet";
        return Err(Refusal::new(Cause::NotCaughtUp, message).with_unknown_outcome());
    }
    Ok(ChangedTemplate {
        template: directory.templates.get(&pattern).map(|template| template_message(&directory, template)),
        machines: directory.machines_with_prefix(prefix, None).map(|machine| machine.name.clone()).collect(),
        version,
    })
}

/// Marks the limits with these names as 1, and the others as 0. `None` without names. Refuses an unknown name, and one
/// that is also `set`.
fn limits_mask(names: &[String], set: internal::Limits) -> Result<Option<internal::Limits>, Refusal> {
    for name in names {
        match set.named().into_iter().find(|(known, _)| known == name) {
            Some((_, 0)) => {}
            Some(_) => return Err(Refusal::bad_call(format!("the limit {name} is both set and unset"))),
            None => {
                return Err(Refusal::bad_call(format!(
                    "there is no limit {:?}",
                    truncate_text(name, NAME_BYTES_SHOWN_MAX)
                )));
            }
        }
    }
    Ok((!names.is_empty()).then(|| set.map(|known, _| u64::from(names.iter().any(|name| name == known)))))
}

/// Refuses a module or a `module_bytes` with which each new machine would refuse its module.
fn check_module_size(directory: &State, requester: &Requester<'_>, change: &ChangeTemplate) -> Result<(), Refusal> {
    let new_limits = change.limits.unwrap_or_default();
    let pattern = &change.machines;
    // The template's present module is checked only against a new limit.
    let present = if new_limits.module_bytes > 0 { directory.template_module(pattern) } else { None };
    let Some(module) = change.module.as_ref().or(present) else { return Ok(()) };
    let (old_limits, _) = directory.template_limits(pattern).unwrap_or_default();
    let max = Limits::from(&new_limits).or(Limits::from(&old_limits).or(requester.host.initial_limits())).module_bytes;
    if module.size <= max {
        return Ok(());
    }
    Err(Refusal::bad_call(format!(
        "the template's module has {} bytes, but its machines would allow {max}: raise the limit module_bytes",
        module.size
    )))
}

/// The templates that the caller may inspect, by prefix.
pub async fn list(machines: &Machines, requester: &Requester<'_>) -> Result<Vec<Template>, Refusal> {
    let directory = machines.directory.current_state(requester.deadline()).await?;
    let visible = directory
        .templates
        .values()
        .filter(|one| requester.who.may(requester.host, Permission::Inspect, &one.machines));
    Ok(visible.map(|template| template_message(&directory, template)).collect())
}

/// Removes a template. Returns what it was.
pub async fn remove(machines: &Machines, requester: &Requester<'_>, pattern: String) -> Result<Template, Refusal> {
    permit_prefix(requester, Permission::Machines, &pattern)?;
    requester.require_templates().await?;
    let directory = machines.directory.current_state(requester.deadline()).await?;
    let removed = directory.templates.get(&pattern).map(|template| template_message(&directory, template));
    requester.change_directory(Body::DropTemplate(DropTemplate { machines: pattern })).await?;
    Ok(removed.unwrap_or_default())
}

/// Describes the module of a template for clients.
pub fn cluster_module_info(module: &ClusterModule) -> ModuleInfo {
    let ClusterModule { digest, size, name, version, schema, reuse } = module.clone();
    let digest = Digest::try_from(&*digest).map(|digest| digest.to_string()).unwrap_or_default();
    ModuleInfo { digest, name, version, schema, size, reuse, ..ModuleInfo::default() }
}

/// Converts a template to the API's form, with the number of its machines. A stored 0 for `replicas` means the default.
fn template_message(directory: &State, template: &TemplateRecord) -> Template {
    Template {
        machines: template.machines.clone(),
        module: template.module.as_ref().map(cluster_module_info),
        limits: template.limits.as_ref().map(|limits| to_client(limits.into())),
        quota: template.quota,
        replicas: if template.replicas == 0 { REPLICAS_DEFAULT } else { template.replicas },
        machine_count: directory.machine_count(template),
    }
}
