//! The plan that returns to a project's deployment before. It is refused if a module cannot return without losing data. The modules go
//! first: if one still fails, the page and the routes stay with it.

use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    machines,
    modules::list,
    output::short_digest,
};
use telegraft_proto::{
    Selector,
    v1::{DeployedModule, DescribeModule, ListTemplates, Project},
};

use super::{
    plan::{self, Plan},
    plan_modules::active_modules,
    steps::{Change, Step},
};
use crate::cli::many::is_prefix;

/// Makes the plan for the project with this name.
pub async fn plan(target: &Target, name: &str) -> Result<Plan, Failure> {
    let connection = target.connect().await?;
    let before = plan::projects(&connection).await?.into_iter().find(|one| one.name == name).unwrap_or_default();
    let Some((current, previous)) = before.current.as_ref().zip(before.previous.as_ref()) else {
        return Err(Failure::refused(format!(
            "the cluster has no earlier deployment of {name}: deploy an earlier version of its sources"
        )));
    };
    let (all, mut steps) = (machines::confirmed_list(&connection).await?, Vec::new());
    let templates = connection.templates().list(connection.request(ListTemplates {})).await;
    let templates =
        templates.map_err(|status| Failure::of_read("listing the templates", &status))?.into_inner().templates;
    for DeployedModule { machines, digest } in &current.modules {
        let Some(earlier) = previous.modules.iter().find(|one| one.machines == *machines) else { continue };
        let names =
            all.iter().map(|machine| machine.name.clone()).filter(|name| Selector(machines).covers(name)).collect();
        let mut active = active_modules(&connection, names).await?;
        active.extend(
            templates
                .iter()
                .filter(|one| one.machines == *machines)
                .map(|one| (one.machines.clone(), one.module.clone())),
        );
        let mut active: Vec<_> = active.into_iter().filter_map(|(name, module)| Some((name, module?.digest))).collect();
        active.retain(|(_, active)| *active != earlier.digest);
        if let Some((name, _)) = active.iter().find(|(_, active)| active != digest) {
            return Err(Failure::refused(format!(
                "nothing was changed: {name} has a module of neither deployment. Finish the newest one with `telegraft deploy`, or use \
                 `telegraft module rollback`"
            )));
        }
        let first = active.iter().map(|(name, _)| name).find(|name| !is_prefix(name));
        if let Some(name) = first
            && loses_data(&connection.to_machine(name), &earlier.digest).await?
        {
            return Err(Failure::refused(format!(
                "nothing was changed: {machines} has migrated its data, and its module has no downgrade. Deploy a correction instead, or give up \
                 all writes since then with `telegraft module rollback --machine '{machines}' --discard-since-activation`, and repeat this"
            )));
        }
        if !active.is_empty() {
            let text = format!("roll back from {} to {}", short_digest(digest), short_digest(&earlier.digest));
            steps.push(Step::new(machines, text, Change::RollBack(digest.clone())));
        }
    }
    let record = Project { current: Some(previous.clone()), previous: None, ..before.clone() };
    steps.push(plan::publishing(&before, record, bytes::Bytes::new()));
    let notes = vec!["machines, settings, limits, grants, destinations and webhooks stay as they are".to_owned()];
    Ok(Plan { steps, notes, urls: plan::urls(&connection, previous), ..Plan::default() })
}

/// Whether the active module of a machine has raised the schema version of the `earlier` one, and cannot lower it.
async fn loses_data(own: &Connection, earlier: &str) -> Result<bool, Failure> {
    let described = own.modules().describe(own.request(DescribeModule { machine: own.machine.clone() })).await;
    let described = described.map_err(|status| Failure::of_read("describing the active module", &status))?.into_inner();
    let (active, all) = (described.module.unwrap_or_default(), list(own).await?);
    Ok(!described.downgrades
        && all.iter().any(|one| one.digest == earlier && one.name == active.name && one.schema < active.schema))
}
