//! The steps of a deployment, each one of the cluster's own operations.

use telegraft_proto::v1::{
    AccessEntry, ActivateModule, CreateMachine, DeployStep, Destination, Limits, MachineDryRun, NewSecret, NewWebhook,
    Project, SetTemplate, Setting, StartRollout,
};

/// What a step does to its target. The step is complete when the machines have the change. A change may contain a
/// hidden value, so its `Debug` prints only its kind.
#[derive(Clone, PartialEq)]
pub enum Change {
    /// Sets a role.
    Role(AccessEntry),
    /// Changes the grants that the target has by then. A target that is left without any loses its access record.
    Grants {
        /// The grants to add.
        add: Vec<String>,
        /// The grants to take away.
        remove: Vec<String>,
    },
    /// Sets a secret.
    Secret(NewSecret),
    /// Gives the secret with this name other destinations, and keeps its value. Only a host can do that, so it needs
    /// a cluster with revisions.
    SecretDestinations(String, Vec<String>),
    /// Allows a destination.
    Allow(Destination),
    /// Removes a destination.
    Disallow(Destination),
    /// Sets some settings, and unsets others.
    Settings(Vec<Setting>, Vec<String>),
    /// Sets the limits of one machine that are not 0.
    Limits(Limits),
    /// Creates or changes a template.
    Template(SetTemplate),
    /// Creates a machine.
    Create(CreateMachine),
    /// Sets the number of replicas.
    Replicas(u32),
    /// Activates a module on one machine.
    Activate(ActivateModule),
    /// Starts or joins a rollout, and follows it to its end. If the prefix has no machines, setting its template's
    /// module is enough.
    RollOut(StartRollout),
    /// Cancels the rollout with this number.
    CancelRollout(u64),
    /// Creates a webhook.
    Webhook(NewWebhook),
    /// Removes the webhook with this name.
    RemoveWebhook(String),
    /// Makes hosts serve the revision, by storing this as the project's record.
    Publish(Box<Project>),
}

impl Change {
    /// Its name for programs.
    #[must_use]
    pub fn action(&self) -> &'static str {
        match self {
            Self::Role(_) => "role",
            Self::Grants { .. } => "grants",
            Self::Secret(_) | Self::SecretDestinations(..) => "secret",
            Self::Allow(_) | Self::Disallow(_) => "destination",
            Self::Settings(..) => "settings",
            Self::Limits(_) => "limits",
            Self::Template(_) => "template",
            Self::Create(_) => "create",
            Self::Replicas(_) => "replicas",
            Self::Activate(ActivateModule { returns: true, .. })
            | Self::RollOut(StartRollout { returns: true, .. }) => "rollback",
            Self::Activate(_) | Self::RollOut(_) => "module",
            Self::CancelRollout(_) => "cancel",
            Self::Webhook(_) | Self::RemoveWebhook(_) => "webhook",
            Self::Publish(_) => "publish",
        }
    }

    /// Whether it sets a role, a grant, a destination, a secret or a webhook.
    #[must_use]
    pub fn sets_access(&self) -> bool {
        match self {
            Self::Grants { add, .. } => !add.is_empty(),
            Self::Role(_) | Self::Secret(_) | Self::SecretDestinations(..) | Self::Allow(_) | Self::Webhook(_) => true,
            _ => false,
        }
    }
}

/// How far a stored revision has come with its steps that [set access](Change::sets_access).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessSteps {
    /// Some may be left.
    Pending,
    /// All were made. So if the cluster lacks access that the revision lists, an operator has taken it away since.
    Made,
}

impl std::fmt::Debug for Change {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.action())
    }
}

/// One step.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// The name or the prefix of its machines, or the project's name.
    pub target: String,
    /// What it does, for people.
    pub text: String,
    /// Further lines about that.
    pub details: Vec<String>,
    /// The reports of its dry runs.
    pub dry_runs: Vec<MachineDryRun>,
    /// What it does.
    pub change: Change,
}

impl Step {
    pub(crate) fn new(target: &str, text: String, change: Change) -> Self {
        Self { target: target.to_owned(), text, details: Vec::new(), dry_runs: Vec::new(), change }
    }

    /// The step as the API shows it.
    #[must_use]
    pub fn to_api(&self) -> DeployStep {
        let Self { target, text, details, dry_runs, change } = self.clone();
        DeployStep { action: change.action().to_owned(), target, text, details, dry_runs }
    }
}
