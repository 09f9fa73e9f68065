//! The plan that returns to a project's deployment before. The modules go first: if one cannot return without losing data, the page
//! and the routes stay with it.

use telegraft_cli_base::{connect::Target, failure::Failure, machines, output::short_digest};
use telegraft_proto::v1::{DeployedModule, ListTemplates, Project};

use super::{
    check::covers,
    plan::{self, Plan},
    plan_modules::active_modules,
    steps::{Change, Step},
};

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
        let names = all.iter().map(|machine| machine.name.clone()).filter(|name| covers(machines, name)).collect();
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
