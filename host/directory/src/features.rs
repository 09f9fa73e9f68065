//! Everything that a cluster enables only at a certain *feature level*.
//!
//! During a rolling upgrade, hosts of two releases apply the same entries. A host must therefore not use a command, a
//! field or a rule that its peers do not know. Each host reports the level that it understands, and the cluster's level
//! rises once all hosts understand a higher one. It never falls.

/// The highest feature level that this version understands.
///
/// Raise it once in each release that adds a command, a field or a rule that older versions do not know.
pub const FEATURE_LEVEL: u32 = 14;

/// A behavior that hosts of an earlier release lack. [`ClusterFeature::level`] lists the features of each level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterFeature {
    /// The directory itself. Lower levels were never released, and had rules that this version lacks.
    Directory,

    /// A checkpoint names the voters, so that the reports of learners do not count.
    CheckpointVoters,
    /// A replaced host leaves a vacancy for its successor.
    HostVacancies,
    /// Modules may make outgoing calls and read settings. The same release let entries carry their machine's origin,
    /// let the limits of `init` grow with the data, and let a restore hold a machine's alarms and calls.
    Calls,
    /// The directory records which voters have a copy of a restored machine.
    RestoredCopies,
    /// Backups contain the cluster's records, and these can be restored.
    RecordBackups,
    /// A halted machine can be resumed.
    Resumption,
    /// Rows can be changed without the module, and roles can have that permission.
    DataRepair,
    /// Rollouts, and uploads of modules for a prefix.
    Rollouts,
    /// A token can be rotated, and its record says when it was issued.
    TokenRotation,
    /// Settings, destinations, secrets, and grants of machines.
    Rules,
    /// A machine is sealed before it loses its name.
    Sealing,
    /// A replica can be shrunk. Earlier releases charge for the number of a table's pages, which shrinking changes.
    Shrinking,
    /// Templates, and webhooks of prefixes.
    Templates,
    /// A webhook can be changed, and has options for the size of its requests.
    WebhookOptions,

    /// Projects, with their routes and pages.
    Projects,
    /// The directory holds a copy of a cluster as a whole: it marks the restored machines, and on request all new ones,
    /// as needing an operator's release before they send anything.
    Holds,
    /// The directory remembers removed records, so that restoring an older backup does not revive them.
    Tombstones,
    /// Machines know their former names, and with which machines they exchange calls.
    CallPeers,
    /// A backup of many machines can include their logs, with which a restore takes all of them to one moment.
    BackupLogs,
    /// A prefix may use only a share of the directory's capacity for rules, templates and open rollouts.
    PrefixQuotas,
    /// A rollout keeps track of its templates through pauses and rollbacks.
    RolloutTemplates,
    /// Secrets for Basic authentication and OAuth.
    SecretSchemes,
    /// An import of rows may leave foreign keys unsatisfied.
    OrphanRows,
    /// Hosts forward small writes to each other over one shared stream.
    SharedRelayStream,
    /// In a large cluster, hosts accept longer pauses between the heartbeats of their peers.
    LongHeartbeatPauses,

    /// Projects have revisions, which the cluster deploys by itself. So a deployment can change a secret's destinations
    /// without knowing its value.
    Revisions,
    /// A project's page can have its own HTTP headers.
    PageHeaders,
    /// The cluster moves replicas by itself, and replaces a host that returns without its data. A machine's number of
    /// replicas can change.
    Healing,
    /// Users can sign in.
    Logins,
    /// Machines can have uploaded files.
    Files,
    /// Modules can drop machines, and roles can have that permission. A machine's record says when it got its name, so
    /// that a late drop spares a newer machine of that name.
    MachineDrops,
    /// A secret can keep its former value, routes have further signature schemes, and receipts know their senders.
    WebhookSenders,
    /// Snapshots and kept states share chunks. Earlier releases read only whole databases.
    ChunkedStates,
    /// An activation removes its machine's obsolete modules, and hosts discard compiled code that no machine uses.
    ModulePruning,
    /// An activation can return to an earlier module or expect a certain one, and dry runs have options.
    ModuleReturns,
    /// Every host answers the challenges of a certificate authority.
    AcmeChallenges,
    /// Hosts exchange digests in their ordinary messages.
    DigestExchange,
    /// Hosts tell each other where their logs end, by which subscriptions check that their replica is current.
    LogEndPolls,
    /// A rollback writes only what differs from its kept state.
    ComparingRollback,

    /// A revision can defer machines, lists the steps that it has made, and can be canceled.
    Deferrals,
    /// A host repeats a forwarded call at another replica if the call is a read.
    RepeatedReads,
    /// Machines follow a route's `retry_match`. Older hosts treat every route as `exact`, and would drop that key.
    RetryMatch,
    /// Dry runs report the data that a migration loses, and a deployment can refuse that.
    DataLossChecks,
    /// Statements can read the table `_telegraft_files`, and delete from it.
    FileList,
    /// A host sends single chunks to another host that rebuilds its data.
    SingleChunks,
    /// The newest log entries of many machines are archived in one file. Earlier releases would not restore them.
    LogBundles,
    /// The directory records a restore of many machines, and keeps their names free until it is complete.
    RecordedRestores,
    /// Modules may wait, set statuses, read `continuity`, serve streams in steps, and declare linearizable reads.
    GeneralServices,
    /// A module can get the response to an outgoing call in parts.
    ResponseParts,
    /// The credentials of sign-in and of the bucket belong to a project, and sign-in has further options.
    ProjectCredentials,
    /// A project names the methods that visitors may call and gives its users roles, and modules may import `tokens`.
    ProjectAccess,
    /// Modules may import WASI 0.2.
    Wasi,
    /// The directory stores the CAs of the hosts' certificates, and enrolls new hosts.
    ManagedCertificates,
    /// A write can carry the time of its first attempt.
    FirstAttempts,
    /// The cluster stores keys of the hosts' configuration.
    StoredConfiguration,

    /// `ClientRequest` and `ClientQuery` take JSON. Earlier releases would run such a call with an empty request.
    JsonCalls,
    /// Segments of the archived log record the outcomes of their entries. Earlier releases cannot read those segments.
    ArchivedOutcomes,
    /// Machines track the request ids of clients whose writes have only a session.
    TrackedClients,
    /// A leader records each attempt of an HTTP call with limited attempts in the log, before it sends the request.
    RecordedAttempts,
    /// A machine skips only the limits that a template has uncovered, and not all limits that are as old.
    UncoveredLimits,
    /// A rollout records the losses that it accepts.
    RolloutLosses,
    /// A migration that has failed on the gate's copy never takes effect.
    FailedTrials,
    /// Modules may import `cancellation`.
    CallCancellation,
    /// The directory's log, and no clock, decides whether a machine got its name before a module's drop.
    OrderedDrops,
    /// A rollback that makes ended calls pending again holds its machine.
    RollbackHolds,
}

impl ClusterFeature {
    /// The lowest feature level at which a cluster may use the feature.
    ///
    /// The level of a released feature never changes, because it decides how stored entries are applied.
    pub const fn level(self) -> u32 {
        match self {
            Self::Directory => 9,
            Self::CheckpointVoters
            | Self::HostVacancies
            | Self::Calls
            | Self::RestoredCopies
            | Self::RecordBackups
            | Self::Resumption
            | Self::DataRepair
            | Self::Rollouts
            | Self::TokenRotation
            | Self::Rules
            | Self::Sealing
            | Self::Shrinking
            | Self::Templates
            | Self::WebhookOptions => 10,
            Self::Projects
            | Self::Holds
            | Self::Tombstones
            | Self::CallPeers
            | Self::BackupLogs
            | Self::PrefixQuotas
            | Self::RolloutTemplates
            | Self::SecretSchemes
            | Self::OrphanRows
            | Self::SharedRelayStream
            | Self::LongHeartbeatPauses => 11,
            Self::Revisions
            | Self::PageHeaders
            | Self::Healing
            | Self::Logins
            | Self::Files
            | Self::MachineDrops
            | Self::WebhookSenders
            | Self::ChunkedStates
            | Self::ModulePruning
            | Self::ModuleReturns
            | Self::AcmeChallenges
            | Self::DigestExchange
            | Self::LogEndPolls
            | Self::ComparingRollback => 12,
            Self::Deferrals
            | Self::RepeatedReads
            | Self::RetryMatch
            | Self::DataLossChecks
            | Self::FileList
            | Self::SingleChunks
            | Self::LogBundles
            | Self::RecordedRestores
            | Self::ResponseParts
            | Self::ProjectCredentials
            | Self::ProjectAccess
            | Self::GeneralServices
            | Self::Wasi
            | Self::ManagedCertificates
            | Self::FirstAttempts
            | Self::StoredConfiguration => 13,
            Self::JsonCalls
            | Self::ArchivedOutcomes
            | Self::RolloutLosses
            | Self::FailedTrials
            | Self::CallCancellation
            | Self::OrderedDrops
            | Self::RollbackHolds
            | Self::TrackedClients
            | Self::RecordedAttempts
            | Self::UncoveredLimits => 14,
        }
    }

    /// Whether a cluster of this feature level may use the feature.
    pub const fn is_enabled_at(self, cluster_level: u32) -> bool {
        cluster_level >= self.level()
    }
}
