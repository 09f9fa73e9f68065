//! Compares a project with the cluster, and changes nothing. Owns the order of the steps: what a module needs comes before it, the
//! routes and the page after it, and removals last. Each step follows from the cluster's state alone, so the plan after an
//! interruption has just the rest.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use telegraft_cli_base::{
    cluster,
    connect::{Connection, Target},
    failure::Failure,
    machines,
    output::{Output, counted, short_digest},
    secure,
};
use telegraft_directory::{HEALING_LEVEL, MAIN_NAME, REPLICAS_DEFAULT, RESTORES_LEVEL, project_conflict};
use telegraft_proto::{
    Selector,
    v1::{self, Deployment, ListProjects, ListTemplates, MachineInfo, Project, SetTemplate, Template},
};

use super::{
    build::Built,
    file::{Machines, ProjectFile},
    steps::{self, Change, Step},
};
use crate::cli::many::is_prefix;

/// What a deployment may do beyond the usual.
#[derive(Clone, Copy, Default)]
pub struct Options {
    /// Whether a migration may have been edited after it ran.
    pub allows_edits: bool,
    /// Whether secrets are set although the cluster has them.
    pub sets_secrets: bool,
    /// Whether the cluster is that of `telegraft dev`.
    pub is_dev: bool,
}

/// The steps of a deployment.
#[derive(Default)]
pub struct Plan {
    /// The project's record while the steps are made, if the cluster lacks it. It claims all that they may set.
    pub claim: Option<Project>,
    pub steps: Vec<Step>,
    /// The record afterward, if that is another one and no step sets it.
    pub record: Option<Project>,
    /// What the deployment leaves alone, for people.
    pub notes: Vec<String>,
    /// Where the routes and the page are.
    pub urls: Vec<String>,
}

/// A plan that is being made.
pub(super) struct Planner<'a> {
    pub connection: Connection,
    pub file: &'a ProjectFile,
    pub options: Options,
    /// The cluster's record of the project, and the project's machines and templates that it has.
    pub before: Project,
    pub machines: Vec<MachineInfo>,
    pub templates: Vec<Template>,
    /// As in the record.
    pub owned: BTreeSet<String>,
    pub steps: Vec<Step>,
    pub removals: Vec<Step>,
    pub notes: Vec<String>,
    /// Why the deployment cannot begin.
    pub obstacles: Vec<String>,
    /// The machines in which a migration was edited.
    pub edited: Vec<String>,
}

/// The projects of a cluster.
pub async fn projects(connection: &Connection) -> Result<Vec<Project>, Failure> {
    if machines::standing(connection).await?.feature_level < RESTORES_LEVEL {
        return Err(Failure::refused(
            "a deployment needs all hosts of the cluster to run this version: finish the upgrade first",
        ));
    }
    let listed = connection.projects().list(connection.request(ListProjects {})).await;
    Ok(listed.map_err(|status| Failure::of_read("listing the projects", &status))?.into_inner().projects)
}

/// Makes the plan for a built project. A failure for edited migrations has their machines in the detail `edited`.
pub async fn make(target: &Target, file: &ProjectFile, built: &Built, options: Options) -> Result<Plan, Failure> {
    let (connection, names) = (target.connect().await?, file.machine_names());
    let all = projects(&connection).await?;
    let before = all
        .iter()
        .find(|one| one.name == file.name)
        .cloned()
        .unwrap_or_else(|| Project { name: file.name.clone(), ..Project::default() });
    let mut record = Project { machines: names.clone(), current: Some(built.deployment.clone()), ..before.clone() };
    if let Some(why) = all.iter().find_map(|other| project_conflict(&record, other)) {
        return Err(Failure::refused(format!("nothing was changed: {why}")));
    }
    let mut machines = machines::confirmed_list(&connection).await?;
    machines.retain(|machine| names.iter().any(|name| Selector(name).covers(&machine.name)));
    let templates = connection.templates().list(connection.request(ListTemplates {})).await;
    let templates =
        templates.map_err(|status| Failure::of_read("listing the templates", &status))?.into_inner().templates;
    let (owned, steps, removals, notes, obstacles, edited) = Default::default();
    let mut planner = Planner {
        connection,
        file,
        options,
        before,
        machines,
        templates,
        owned,
        steps,
        removals,
        notes,
        obstacles,
        edited,
    };
    planner.compare(built).await?;
    let Planner { connection, before, owned, mut steps, removals, mut notes, obstacles, edited, .. } = planner;
    if !obstacles.is_empty() {
        let mut failure = Failure::refused(format!("nothing was changed:\n{}", obstacles.join("\n")));
        (failure.details["obstacles"], failure.details["edited"]) = (obstacles.into(), edited.into());
        return Err(failure);
    }
    let left = before.machines.iter().filter(|name| !names.contains(name));
    notes.extend(left.map(|name| format!("{name} is no longer in the project, and stays as it is")));
    let union = |one: &[String], other: &[String]| {
        one.iter().chain(other).cloned().collect::<BTreeSet<_>>().into_iter().collect()
    };
    record.owned = owned.into_iter().collect();
    let claim = Project {
        machines: union(&before.machines, &names),
        owned: union(&before.owned, &record.owned),
        ..before.clone()
    };
    let mut last = claim.clone();
    if record.current != before.current {
        record.previous.clone_from(&before.current);
        last = Project { current: record.current.clone(), previous: record.previous.clone(), ..last };
        steps.push(publishing(&before, last.clone(), built.page.clone()));
    }
    steps.extend(removals);
    let urls = urls(&connection, &built.deployment);
    Ok(Plan {
        claim: (claim != before).then_some(claim),
        steps,
        record: (record != last).then_some(record),
        notes,
        urls,
    })
}

impl Planner<'_> {
    async fn compare(&mut self, built: &Built) -> Result<(), Failure> {
        let all = || self.file.machines.iter().map(|(name, machines)| (name.get_ref().as_str(), machines));
        let hosts = cluster::hosts(&self.connection).await?.iter().filter(|host| host.replicas > 0).count();
        self.roles().await?;
        for (name, machines) in all() {
            self.secrets(name, machines).await?;
            self.destinations(name, machines).await?;
            self.grants(name, machines).await?;
            let is_own = |called: &str| all().any(|(own, _)| Selector(own).overlaps(called));
            let others = machines.calls.iter().map(toml::Spanned::get_ref).filter(|called| !is_own(called));
            self.notes.extend(others.map(|called| format!("{name} may call {called}, which is not in the project")));
            // A machine grows to its number as hosts join. The cluster of `telegraft dev` gets no more hosts.
            let most = match hosts {
                0..3 if self.options.is_dev => 1,
                3..5 if self.options.is_dev => 3,
                _ => 5,
            };
            let replicas = machines.replicas.unwrap_or(REPLICAS_DEFAULT).min(most);
            if is_prefix(name) {
                self.settings(name, machines).await?;
                self.template(name, machines, replicas)?;
            } else {
                self.machine(name, replicas, built);
                self.settings(name, machines).await?;
                self.limits(name, machines).await?;
            }
            if machines.replicas.is_some() && !self.options.is_dev {
                self.replicas(name, replicas).await?;
            }
        }
        for (name, module) in &built.modules {
            self.module(name, module).await?;
        }
        self.webhooks().await
    }

    /// Whether the cluster has a machine, or there is a prefix.
    pub(super) fn exists(&self, name: &str) -> bool {
        is_prefix(name) || self.machines.iter().any(|machine| machine.name == name)
    }

    /// Notes that the project owns these items of a kind for some machines. Returns those that it has owned before and no longer has.
    pub(super) fn own<'i>(&mut self, kind: &str, machines: &str, items: impl Iterator<Item = &'i str>) -> Vec<String> {
        let start = format!("{kind} {machines} ");
        self.owned.extend(items.map(|item| format!("{start}{item}")));
        let given_up = self.before.owned.iter().filter(|key| !self.owned.contains(*key));
        given_up.filter_map(|key| key.strip_prefix(&start).map(str::to_owned)).collect()
    }

    /// Gives the machines that exist the number of replicas that the file names. Those with a narrower entry are left to that.
    async fn replicas(&mut self, selector: &str, replicas: u32) -> Result<(), Failure> {
        let entries = || self.file.machines.keys().map(|name| name.get_ref().as_str());
        let is_narrower = |entry: &&str| *entry != selector && Selector(selector).covers(entry);
        let differs = |machine: &&MachineInfo| machine.replicas != replicas && machine.name != MAIN_NAME;
        let covered = self.machines.iter().filter(|machine| Selector(selector).covers(&machine.name)).filter(differs);
        let mut own: Vec<_> = covered
            .map(|machine| &*machine.name)
            .filter(|name| !entries().filter(is_narrower).any(|entry| Selector(entry).covers(name)))
            .collect();
        if own.is_empty() {
            return Ok(());
        }
        if machines::standing(&self.connection).await?.feature_level < HEALING_LEVEL {
            self.notes.push(format!("{selector} keeps the number of its replicas until all hosts are upgraded"));
            return Ok(());
        }
        if !entries().any(|entry| is_narrower(&entry)) {
            own = vec![selector];
        }
        let text = format!("change to {}, and remove any further copies", counted(replicas.into(), "replica"));
        self.steps.extend(own.into_iter().map(|name| Step::new(name, text.clone(), Change::Replicas(replicas))));
        Ok(())
    }

    fn machine(&mut self, name: &str, replicas: u32, built: &Built) {
        if self.exists(name) {
            return;
        }
        // A template that has the right module gives it to a new machine. Otherwise a later step does.
        let is_current = |template: &Template| {
            template
                .module
                .as_ref()
                .zip(built.modules.get(&template.machines))
                .is_some_and(|(has, wanted)| has.digest == wanted.digest)
        };
        let own_module =
            !self.templates.iter().any(|template| Selector(&template.machines).covers(name) && is_current(template));
        let create = v1::CreateMachine { name: name.to_owned(), replicas, own_module, ..v1::CreateMachine::default() };
        self.steps.push(Step::new(
            name,
            format!("create the machine, with {}", counted(replicas.into(), "replica")),
            Change::Create(create),
        ));
    }

    fn template(&mut self, name: &str, machines: &Machines, replicas: u32) -> Result<(), Failure> {
        let (limits, quota) = (self.file.limits(machines)?, machines.quota.unwrap_or(0));
        let mut unset_limits = self.own("limit", name, limits.iter().map(|limit| limit.name()));
        let found = self.templates.iter().find(|template| template.machines == name);
        let has = found.and_then(|template| template.limits).unwrap_or_default();
        let is_set = |name: &String| {
            format!("{name}=1").parse::<crate::cli::machine::Setting>().is_ok_and(|one| one.is_set_in(&has))
        };
        unset_limits.retain(is_set);
        let (mut set, mut parts) = (v1::Limits::default(), Vec::new());
        for limit in limits.iter().filter(|limit| !limit.is_in(&has)) {
            limit.put(&mut set);
            parts.push(limit.text());
        }
        parts.extend(unset_limits.iter().map(|name| format!("no {name}")));
        if found.is_none_or(|found| found.quota != quota || (quota > 0 && found.replicas != replicas)) {
            let (most, each) = (counted(quota.into(), "machine"), counted(replicas.into(), "replica"));
            parts.push(if quota == 0 {
                "writes create no machines".to_owned()
            } else {
                format!("writes create up to {most}, with {each} each")
            });
        }
        if !parts.is_empty() {
            let template = SetTemplate {
                machines: name.to_owned(),
                limits: Some(set),
                unset_limits,
                quota: Some(quota),
                replicas,
                ..SetTemplate::default()
            };
            self.steps.push(Step::new(
                name,
                format!("set the template: {}", parts.join(", ")),
                Change::Template(template),
            ));
        }
        Ok(())
    }
}

/// The step after which hosts serve the current deployment of a `record`. `page` has its files, unless the cluster has them.
pub(super) fn publishing(before: &Project, record: Project, page: bytes::Bytes) -> Step {
    let [was, is] = [before, &record].map(|project| project.current.clone().unwrap_or_default());
    let mut details = Vec::new();
    if (&was.page, &was.fallback, &was.values) != (&is.page, &is.fallback, &is.values) {
        details.push(if is.page.is_empty() {
            "no page".to_owned()
        } else {
            format!("the page {}", short_digest(&is.page))
        });
    }
    if was.domains != is.domains && !is.domains.is_empty() {
        details.push(format!("under {}", is.domains.join(", ")));
    }
    details.extend(was.domains.iter().filter(|old| !is.domains.contains(old)).map(|old| format!("{old} ENDS")));
    for route in is.routes.iter().filter(|route| !was.routes.contains(route)) {
        let access =
            route.signature.as_ref().map_or(if route.public { "PUBLIC" } else { "needs a token" }, |_| "signed");
        details.push(format!(
            "{} {} ({access}) runs {} in {}",
            route.http_method, route.path, route.method, route.machine
        ));
    }
    let is_kept =
        |old: &v1::Route| is.routes.iter().any(|new| (&new.http_method, &new.path) == (&old.http_method, &old.path));
    details.extend(
        was.routes.iter().filter(|old| !is_kept(old)).map(|old| format!("{} {} ends", old.http_method, old.path)),
    );
    let (text, name) =
        (if details.is_empty() { "record the deployment" } else { "serve the deployment" }, record.name.clone());
    let page = if was.page == is.page { bytes::Bytes::new() } else { page };
    Step { details, ..Step::new(&name, text.to_owned(), Change::Publish(Box::new(record), page)) }
}

/// The addresses of a deployment, at the port of a connection.
pub(super) fn urls(connection: &Connection, deployment: &Deployment) -> Vec<String> {
    let (scheme, port) = (
        if secure::is_on() { "https" } else { "http" },
        connection.address.trim_end_matches('/').rsplit(':').next().unwrap_or_default(),
    );
    deployment.domains.iter().map(|domain| format!("{scheme}://{domain}:{port}/")).collect()
}

impl Plan {
    /// Prints it for people.
    pub fn print(&self, output: Output) {
        for Step { machines, text, details, .. } in &self.steps {
            output.line(&format!("{machines}: {text}"));
            details.iter().flat_map(|detail| detail.lines()).for_each(|line| output.line(&format!("    {line}")));
        }
        self.notes.iter().for_each(|note| output.line(&format!("note: {note}")));
    }

    /// The plan for programs.
    pub fn to_json(&self) -> Value {
        let step = |Step { machines, text, details, dry_runs, change }: &Step| json!({ "action": change.name(), "target": machines, "text": text, "details": details, "dry_runs": dry_runs });
        json!({ "steps": self.steps.iter().map(step).collect::<Vec<_>>(), "notes": self.notes, "urls": self.urls })
    }
}

/// Makes the steps of a plan, and stops at the first that fails.
pub async fn carry_out(target: &Target, plan: &Plan, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    if let Some(claim) = &plan.claim {
        steps::set_record(&connection, claim).await?;
    }
    for (done, step) in plan.steps.iter().enumerate() {
        steps::make(target, &connection, step, output).await.map_err(|mut failure| {
            failure.details["steps_done"] = done.into();
            let (all, Step { machines, text, .. }) = (plan.steps.len(), step);
            failure.after(&format!(
                "{done} of {all} steps were made, up to \"{machines}: {text}\". The same command continues there"
            ))
        })?;
    }
    match &plan.record {
        Some(record) => steps::set_record(&connection, record).await,
        None => Ok(()),
    }
}
