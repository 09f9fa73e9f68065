//! The steps of a deployment, each one or two of the cluster's own operations.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    machines,
    modules::{UPLOAD_CHUNK_BYTES, UPLOAD_TIMEOUT, upload},
    operation::Operation,
    output::Output,
    switch::{activate, roll_back},
};
use telegraft_proto::{
    Selector,
    v1::{
        AccessEntry, AwaitSettings, ChangePrefixSettings, ChangeSettings, CreateMachine, Destination, Limits,
        NewSecret, NewWebhook, PagePart, Project, RemoveWebhook, RevertMachines, Rollout, SetMachineLimits,
        SetTemplate, Setting, StartRollout, access_entry::Kind, rollout::State,
    },
};

use crate::cli::{
    access,
    machine::replicas,
    many::{Outcomes, Selection, is_prefix},
    rollout::{shown, watch},
};

/// Default time limit of a step that has no module.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What a step does to its machines.
pub enum Change {
    /// Sets a role, or their grants.
    Access(AccessEntry),
    Secret(NewSecret),
    Allow(Destination),
    Disallow(Destination),
    /// Sets some, and unsets others.
    Settings(Vec<Setting>, Vec<String>),
    Limits(Limits),
    Template(SetTemplate),
    Create(CreateMachine),
    Replicas(u32),
    Module(Bytes),
    /// Returns from the module with this digest.
    RollBack(String),
    Webhook(NewWebhook),
    RemoveWebhook(String),
    /// Sets the project's record, after the upload of a page if there is one.
    Publish(Box<Project>, Bytes),
}

impl Change {
    /// Its name for programs.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Access(entry) if entry.kind() == Kind::Role => "role",
            Self::Access(_) => "grants",
            Self::Secret(_) => "secret",
            Self::Allow(_) | Self::Disallow(_) => "destination",
            Self::Settings(..) => "settings",
            Self::Limits(_) => "limits",
            Self::Template(_) => "template",
            Self::Create(_) => "create",
            Self::Replicas(_) => "replicas",
            Self::Module(_) => "module",
            Self::RollBack(_) => "rollback",
            Self::Webhook(_) | Self::RemoveWebhook(_) => "webhook",
            Self::Publish(..) => "publish",
        }
    }
}

/// One step.
pub struct Step {
    /// The name or the prefix of its machines, or the project's name.
    pub machines: String,
    /// What it does, for people, and further lines about that.
    pub text: String,
    pub details: Vec<String>,
    /// The reports of its dry runs, for programs.
    pub dry_runs: Vec<Value>,
    pub change: Change,
}

impl Step {
    pub fn new(machines: &str, text: String, change: Change) -> Self {
        Self { machines: machines.to_owned(), text, details: Vec::new(), dry_runs: Vec::new(), change }
    }
}

pub(super) async fn set_record(connection: &Connection, record: &Project) -> Result<(), Failure> {
    let request = connection.request_within(record.clone(), TIMEOUT);
    Operation::repeatable("recording the deployment").run(connection.projects().set(request)).await.map(drop)
}

/// Makes one step.
pub(super) async fn make(
    target: &Target,
    connection: &Connection,
    Step { machines, text, change, .. }: &Step,
    output: Output,
) -> Result<(), Failure> {
    let (operation, machine) = (Operation::repeatable(&format!("the step \"{text}\"")), machines.clone());
    macro_rules! call {
        ($service:ident.$method:ident($message:expr)) => {
            operation.run(connection.$service().$method(connection.request_within($message, TIMEOUT))).await?
        };
    }
    match change {
        Change::Access(entry) if entry.kind() == Kind::Machine && entry.grants.is_empty() => {
            access::remove(connection, Kind::Machine, machines).await?
        }
        Change::Access(entry) => drop(call!(access.set(entry.clone()))),
        Change::Secret(secret) => drop(call!(secrets.set(secret.clone()))),
        Change::Allow(destination) => drop(call!(destinations.allow(destination.clone()))),
        Change::Disallow(destination) => drop(call!(destinations.remove(destination.clone()))),
        Change::Settings(set, unset) if is_prefix(machines) => {
            let asked = ChangePrefixSettings { machines: machine, set: set.clone(), unset: unset.clone() };
            let changed = call!(settings.change_of_prefix(asked));
            until_taken(connection, changed.machines, changed.version).await?;
        }
        Change::Settings(set, unset) => {
            drop(call!(settings.change(ChangeSettings { machine, set: set.clone(), unset: unset.clone() })))
        }
        Change::Limits(limits) => _ = call!(machines.set_limits(SetMachineLimits { machine, limits: Some(*limits) })),
        Change::Template(template) => {
            let changed = call!(templates.set(template.clone()));
            until_taken(connection, changed.machines, changed.version).await?;
        }
        Change::Create(create) => drop(call!(machines.create(create.clone()))),
        Change::Replicas(count) => _ = replicas::set(connection, machines, *count, output).await?,
        Change::Module(bytes) => {
            let own = connection.to_machine(machines);
            let digest = upload(&own, bytes.clone(), !output.json).await?.digest;
            if !is_prefix(machines) {
                return activate(&own, &digest, false).await.map(drop);
            }
            // A rollout changes the template too, when the module has passed the first machines.
            if machines::selected(connection, Selector(machines).stem()).await?.is_empty() {
                let template =
                    SetTemplate { machines: machine.clone(), module: digest.clone(), ..SetTemplate::default() };
                if call!(templates.set(template)).machines.is_empty() {
                    return Ok(());
                }
            }
            let start = connection
                .request_within(StartRollout { machines: machine, digest, ..StartRollout::default() }, UPLOAD_TIMEOUT);
            follow(target, operation.run(connection.rollouts().start(start)).await?, State::Done, output).await?;
        }
        Change::RollBack(from) if is_prefix(machines) => {
            let revert =
                RevertMachines { machines: machine, from_digest: from.clone(), discard_since_activation: false };
            follow(target, call!(rollouts.revert(revert)), State::RolledBack, output).await?;
        }
        Change::RollBack(from) => drop(roll_back(&connection.to_machine(machines), from, false).await?),
        Change::Webhook(webhook) => drop(call!(webhooks.create(webhook.clone()))),
        Change::RemoveWebhook(name) => drop(call!(webhooks.remove(RemoveWebhook { name: name.clone() }))),
        Change::Publish(record, page) => {
            upload_page(connection, &operation, page).await?;
            set_record(connection, record).await?;
        }
    }
    Ok(())
}

/// Waits until machines have a change of their prefix, which a migration may need.
async fn until_taken(connection: &Connection, names: Vec<String>, version: u64) -> Result<(), Failure> {
    let wait = async |own: Connection| match own
        .settings()
        .wait(own.request_within(AwaitSettings { machine: own.machine.clone(), version }, TIMEOUT))
        .await
    {
        Err(status) if status.code() != tonic::Code::NotFound => {
            Err(Failure::of_read("waiting for the change", &status))
        }
        _ => Ok(()),
    };
    all_of(Selection::named(connection.to_machine(""), "", names).each("changing the machines", wait).await).map(drop)
}

async fn follow(target: &Target, rollout: Rollout, aim: State, output: Output) -> Result<(), Failure> {
    let rollout = watch::until_over(target, rollout).await?;
    if rollout.state() == aim && !shown::has_left_some(&rollout) {
        return Ok(());
    }
    if !output.json {
        shown::print(&rollout, output)?;
    }
    Err(shown::failure(&rollout))
}

/// The results for all machines, or the first failure.
pub(super) fn all_of<T>(Outcomes { done, failed, .. }: Outcomes<T>) -> Result<Vec<(String, T)>, Failure> {
    failed
        .into_iter()
        .next()
        .map_or(Ok(done), |(name, failure)| Err(Failure { message: format!("{name}: {}", failure.message), ..failure }))
}

async fn upload_page(connection: &Connection, operation: &Operation, page: &Bytes) -> Result<(), Failure> {
    if !page.is_empty() {
        let parts: Vec<_> =
            page.chunks(UPLOAD_CHUNK_BYTES).map(|part| PagePart { data: page.slice_ref(part) }).collect();
        operation
            .run(
                connection
                    .projects()
                    .upload_page(connection.request_within(futures::stream::iter(parts), UPLOAD_TIMEOUT)),
            )
            .await?;
    }
    Ok(())
}
