//! The command line, and the kinds of faults and operations from which a world draws.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::{Parser, ValueEnum};
use telegraft_tests::built;

/// Runs clusters of the real program in simulated time, with faults, and checks what their clients saw
#[derive(Parser, Clone, Debug)]
#[command(name = "sim-hosts")]
pub struct Plan {
    /// Number of worlds
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub seeds: u64,
    /// Seed of the first world [default: a new one]
    #[arg(long, value_name = "SEED")]
    pub first: Option<u64>,
    /// Begin no further world after so many seconds
    #[arg(long, value_name = "N")]
    pub seconds: Option<u64>,
    /// Worlds to run at a time [default: one for each core]
    #[arg(long, value_name = "N")]
    pub jobs: Option<usize>,
    /// Hosts with which each world begins [default: 3, 5, 7 or 9]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(3..=9))]
    pub hosts: Option<u8>,
    /// Operations in each world
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub episodes: u32,
    /// Draw only these operations
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub operations: Vec<Operation>,
    /// Draw only these faults
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub faults: Vec<Fault>,
    /// Give each cluster managed certificates [default: one in eight, or each if --operations needs them]
    #[arg(long)]
    pub managed: bool,
    /// Let hosts retry writes for longer than machines remember them. This reintroduces a bug
    #[arg(long)]
    pub no_expiry: bool,
    /// Leave out the machines that call each other and an HTTP server, as for a program that has no calls
    #[arg(long)]
    pub no_calls: bool,
    /// Draw no first writes, rollouts, imports, shrinking or deployments, as for a program that has none
    #[arg(long)]
    pub no_rollouts: bool,
    /// Draw nothing that needs healing, shared chunks or revisions, as for a program below feature level 12
    #[arg(long)]
    pub no_healing: bool,
    /// Draw no deferred machines, canceled revisions, rolling restarts, buckets, waiting calls or named migrations, and check no conditions, as for a program below feature level 13
    #[arg(long)]
    pub no_deferrals: bool,
    /// The program to run, such as that of a release [default: telegraft, beside this program]
    #[arg(long, value_name = "FILE", env = "TELEGRAFT_BIN")]
    pub program: Option<PathBuf>,
    /// Stop at the first world whose failure has this text, and fail if there is none
    #[arg(long, value_name = "TEXT")]
    pub expect: Option<String>,
    /// Keep the files of worlds that pass, too
    #[arg(long)]
    pub keep: bool,
    /// Be one world, in the current folder
    #[arg(long, hide = true)]
    pub inside: bool,
}

/// What goes wrong during an operation.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Nothing; but if the operation is complete at once, a host is lost, and all machines must serve without it
    Afterward,
    /// The hosts are in two groups that cannot reach each other
    Split,
    /// Two hosts cannot reach each other, but both reach the others
    Link,
    /// Nothing that one host sends arrives
    Mute,
    /// A host forwards writes and misses the answers, and is cut off until the machines have forgotten their sessions
    Forget,
    /// Links are slow
    Slow,
    /// All connections between hosts break
    Reset,
    /// A host is frozen
    Pause,
    /// A host is killed
    Kill,
    /// A host loses its power, and what it has not synced
    Power,
    /// All hosts do
    Blackout,
    /// The disk of one host is full, or those of all
    Full,
    /// A host's syncs or writes do not return, for all its files or for some
    Stall,
    /// A host's syncs take about a second
    SlowDisk,
    /// A host has been away for so long that its replicas are being moved
    Lost,
}

/// What the operator does.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Creates a machine, or drops one
    CreateOrDrop,
    /// Renames a machine, in the place of another one if that has the name
    Rename,
    /// Renames two of the machines that call each other: one to a free name, and the other to the name that it had
    RenameTellers,
    /// Restores a backup, in the place of a machine if that has the name
    Restore,
    /// Revokes a token
    Revoke,
    /// Has a host take snapshots
    Snapshot,
    /// Drains a host, and resumes it
    Drain,
    /// Adds a host, or removes one
    Resize,
    /// Gives a host another address, or adds one if it is among the first three
    Move,
    /// Replaces a host that has lost its disk
    Replace,
    /// Starts a copy of a host's disk, and restarts the host
    Clone,
    /// Gives one host after the other another engine
    Upgrade,
    /// Raises a template's quota, while clients write to more missing names than it allows, and read others
    FirstWrites,
    /// Does that too, and rolls a module out to these machines; may pause it, resume it and roll it back
    Rollout,
    /// Imports rows, and repeats the command after the fault
    Import,
    /// Shrinks the replicas of a machine
    Shrink,
    /// Interrupts a deployment and repeats it, while signed webhooks come several times; may restore their machine
    Deploy,
    /// Rolls a deployment back, also a failed one, and after hotfixes and new machines
    UndoDeploy,
    /// Runs two deployments of one project at once
    RaceDeploys,
    /// Kills a deployment's command, and leaves its revision to the cluster
    LeaveDeploy,
    /// Restores a project from before its last deployment, which has closed a route
    RestoreProject,
    /// Deploys named migrations, while clients write and a first write creates a machine
    DeployMigration,
    /// Rolls such a deployment back, or finds that refused after a merge; may deploy it again
    UndoMigration,
    /// Replaces a machine by a backup from before a migration, during or after the deployment
    RestoreUnmigrated,
    /// Deploys a migration that would lose a row, or activates it; may then confirm the loss
    RefuseDataLoss,
    /// Uploads, attaches and deletes files, and breaks an upload; may restore an archived state
    Attach,
    /// Replaces a machine by a backup with files that it has deleted since
    RestoreFiles,
    /// Copies a machine with files, or its cluster, and deletes some on each side; may drop the original
    CopyFiles,
    /// Signs users in, ends logins, and restores or copies the cluster's state from before that
    SignIn,
    /// Changes a row with `sql --write`
    SqlWrite,
    /// Activates a module whose migration fails, and then one whose migration works
    Migrate,
    /// Migrates, and returns to the kept state; may first shrink, rebuild, move or restore the machine
    RollBack,
    /// Does that after a chunk of a replica's kept state was damaged
    DamageChunk,
    /// Does that after a replica has had no space for the state
    LackSpace,
    /// Does that after so many activations that old modules are removed
    OutdateModules,
    /// Replaces or drops a machine that has lost its majority, with --force
    Force,
    /// Recovers such a machine from the replica that is left
    RecoverMachine,
    /// Renames a machine to a prefix with another secret and other settings, while it charges cards
    HandOver,
    /// Lets a machine drop another, whose name gets a new machine at once; may do that with a held copy of the sender
    Evict,
    /// Does nothing while the fault lasts, beside idle machines with streams
    Endure,
    /// Writes now and then to dozens of machines, also through hosts that lack them; may balance them
    Crowd,
    /// Changes a row of one replica before its machine's last write, and rebuilds it when it has halted and
    /// its host has forwarded calls
    Differ,
    /// Sends a write that fails on one host or on all, and skips it if it must
    FailEntry,
    /// Damages an index on one replica or on all, and reads through it until it is repaired
    DamageIndex,
    /// Closes a public route beside a flooded one, and rotates secrets with and without an overlap; may copy the
    /// cluster
    CloseRoute,
    /// Does nothing while a certificate is due, and its CA works, hangs or limits its rate; may copy the cluster
    Certify,
    /// Does nothing while hosts die for good, one after another
    Abandon,
    /// Starts a host again whose replicas have been moved
    ReturnHost,
    /// Does that too, but has paused the healing at first
    PauseHealing,
    /// Starts a host whose log is damaged or missing
    DamageLog,
    /// Replaces a host that has started without its disk, and then mounts that disk
    MountLate,
    /// Changes the number of replicas of a machine or a prefix; may restore one
    Replicas,
    /// Does nothing while a host runs short of space
    Fill,
    /// Does nothing while syncs are slow, on one host or on all, and a leader dies
    SlowElection,
    /// Does nothing while round trips between hosts take seconds, and a host dies
    SlowLinks,
    /// Does nothing while a host cannot start a replica, and later another host dies
    BreakReplica,
    /// Does nothing while a host dies soon after each start, and later another one dies
    CrashLoop,
    /// Deploys and rolls back beside a replica that cannot start, or beside a host in a crash loop
    DeployBesideBroken,
    /// Creates machines while the hosts of one zone restart
    RestartZone,
    /// Asks for a migration that copies a table, on disks that have too little room for the copy
    MigrateTightly,
    /// Does nothing while another program fills disks, during such a migration or a large write
    RunOutOfSpace,
    /// Deploys without a machine that has no majority; may roll back before the machine returns
    DeferMachine,
    /// Cancels a revision while it runs, and returns to the one before
    CancelDeploy,
    /// Restarts hosts behind a load balancer, each as soon as `status --may-stop` allows it
    RollingRestart,
    /// Makes one controller of one host hang or fail
    BreakController,
    /// Changes the settings that the cluster stores
    ChangeSettings,
    /// Rotates one managed CA or both
    RotateCa,
    /// Does that while a host is down, until its certificates have expired
    MissRotation,
    /// Begins that, and keeps all hosts down until their certificates have expired
    OutliveCertificates,
    /// Invites a host, and may rotate a CA while it enrolls
    InviteHost,
    /// Removes a host from a cluster with managed certificates, and starts it again; invites one if there are few
    ExpelHost,
    /// Writes while the bucket of the scheduled backups is down, slow or locked, and restores from it afterward
    BreakBucket,
    /// Damages or removes an object of an idle machine's backups in the bucket
    DamageBackup,
    /// Does nothing while clients wait for a lock and for jobs, renew a lease in a stream, and follow another stream
    Queue,
    /// Does nothing while responses arrive in parts, from a server that breaks some of them off
    StreamAnswers,
    /// Replaces all machines that pay each other, from a file or from scheduled backups
    RestoreShops,
    /// Replaces one of them by its backup
    RestoreShop,
    /// Drops one of them
    DropShop,
    /// Restores the records of a backup from before some were removed
    RestoreRecords,
    /// Restores a machine under another name of a webhook's prefix
    CopyMachine,
    /// Creates a second cluster from a backup, and uses it
    CopyCluster,
    /// Does that with a copy of a disk
    CopyDisk,
    /// Loses all hosts, and restores the cluster from a file or from scheduled backups; may kill that command
    LoseCluster,
    /// Loses all hosts but one, and continues with that
    RecoverCluster,
}

/// Machines with their clients, which run through all episodes of a world that has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Machines that clients call by name, with a history that must be linearizable.
    Names,
    /// Alarms, a subscriber and a webhook.
    Signals,
    /// Machines whose calls are checked one by one.
    Tellers,
    /// Machines whose calls are checked through restores.
    Shops,
}

/// What an operation only sometimes reaches. A long campaign must have each.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    CreatedByWrite,
    EndedRollout,
    RestoredFile,
    RestoredArchive,
    LeftOutEntries,
    NamedDisagreement,
    FollowedAdvice,
    KeptRevocation,
    UsedCopy,
    RecoveredMachine,
    Forced,
    RefusedForSpace,
    WroteSql,
    RefusedMigration,
    RefusedDataLoss,
    LiveResult,
    InterruptedDeployment,
    FailedRevision,
    RefusedRevision,
    LeftRevision,
    RestoredReceipts,
    FreshStream,
    EndedStream,
    ClosedRoute,
    SharedRate,
    UsedOverlap,
    SocketCall,
    KeptSocket,
    ClosedSocket,
    SurvivedDeaths,
    RegainedShare,
    ShedReplica,
    PinnedState,
    SentKeptState,
    RestoredKeptState,
    OutlivedBackup,
    MendedChunk,
    RebuiltKeptState,
    RefusedActivation,
    Balanced,
    AgreedWithoutEntries,
    RemovedFile,
    RestoredDeletedFile,
    EndedLogin,
    ElectedSlowly,
    ReplacedBrokenReplica,
    ReachedZone,
    RefusedLargeMigration,
    WaitedForSpace,
    ReachedDeferredMachine,
    CanceledRevision,
    AllowedStop,
    RefusedStop,
    ReportedFailingMachine,
    MovedDuty,
    RestoredFromBucket,
    ReportedFailingBucket,
    KeptLockedBackups,
    ReportedDamagedBackup,
    MendedBackup,
    ReportedUnfinishedRestore,
    ResumedFollower,
    InterruptedAnswer,
    StoppedAnswer,
}

impl Load {
    pub fn has_calls(self) -> bool {
        matches!(self, Self::Tellers | Self::Shops)
    }

    /// One in so many worlds has it though no operation needs it.
    pub fn rarity(self) -> u32 {
        if self == Self::Shops { 10 } else { 4 }
    }
}

impl Operation {
    /// The load that it works on.
    pub fn load(self) -> Option<Load> {
        use Operation as O;
        match self {
            O::CreateOrDrop | O::Rename | O::Restore | O::Revoke | O::Snapshot | O::Shrink | O::Import => {
                Some(Load::Names)
            }
            O::Drain | O::Resize | O::Move | O::Replace | O::Clone | O::Upgrade => Some(Load::Names),
            O::MountLate => Some(Load::Names),
            O::RotateCa | O::MissRotation | O::OutliveCertificates | O::InviteHost | O::ExpelHost => Some(Load::Names),
            O::ChangeSettings | O::DamageIndex => None,
            O::RenameTellers => Some(Load::Tellers),
            O::RestoreShops | O::RestoreShop | O::DropShop | O::RestoreRecords => Some(Load::Shops),
            O::CopyMachine | O::CopyCluster | O::CopyDisk | O::LoseCluster | O::RecoverCluster => Some(Load::Shops),
            O::FirstWrites
            | O::Rollout
            | O::Deploy
            | O::SqlWrite
            | O::Migrate
            | O::Force
            | O::RecoverMachine
            | O::Evict
            | O::HandOver => None,
            O::Endure | O::CloseRoute | O::Abandon | O::ReturnHost | O::PauseHealing | O::Replicas | O::Fill => None,
            O::RollBack | O::DamageChunk | O::LackSpace | O::OutdateModules | O::DamageLog | O::Crowd | O::Differ => {
                None
            }
            O::UndoDeploy | O::RaceDeploys | O::LeaveDeploy | O::RestoreProject | O::Certify | O::FailEntry => None,
            O::Attach | O::RestoreFiles | O::CopyFiles | O::SignIn | O::SlowLinks | O::BreakController => None,
            O::SlowElection | O::BreakReplica | O::CrashLoop | O::DeployBesideBroken | O::RestartZone => None,
            O::MigrateTightly | O::RunOutOfSpace | O::DeferMachine | O::CancelDeploy | O::RollingRestart => None,
            O::BreakBucket | O::DamageBackup | O::Queue | O::StreamAnswers => None,
            O::DeployMigration | O::UndoMigration | O::RestoreUnmigrated | O::RefuseDataLoss => None,
        }
    }

    /// Whether it deploys a project.
    pub fn deploys(self) -> bool {
        matches!(self, Self::Deploy | Self::CloseRoute) || self.needs_revisions()
    }

    fn needs_revisions(self) -> bool {
        matches!(self, Self::UndoDeploy | Self::RaceDeploys | Self::LeaveDeploy | Self::RestoreProject)
            || matches!(self, Self::DeployBesideBroken | Self::DeferMachine | Self::CancelDeploy)
            || self.has_users()
            || self.has_ledger()
    }

    /// Whether its project's versions have migrations.
    pub fn has_ledger(self) -> bool {
        matches!(self, Self::DeployMigration | Self::UndoMigration | Self::RestoreUnmigrated | Self::RefuseDataLoss)
    }

    /// Whether its project has files or sign-in.
    pub fn has_users(self) -> bool {
        matches!(self, Self::Attach | Self::RestoreFiles | Self::CopyFiles | Self::SignIn)
    }

    /// Whether it ends with the return to a kept state.
    pub fn rolls_back(self) -> bool {
        matches!(self, Self::RollBack | Self::DamageChunk | Self::LackSpace | Self::OutdateModules)
    }

    /// Whether it gives disks a capacity.
    pub fn limits_space(self) -> bool {
        matches!(self, Self::MigrateTightly | Self::RunOutOfSpace)
    }

    /// Whether a replica fails in it while its host runs. Healing avoids such a host for a long time.
    pub fn breaks_replica(self) -> bool {
        matches!(self, Self::BreakReplica | Self::DeployBesideBroken | Self::DeferMachine | Self::RunOutOfSpace)
    }

    /// Whether the scheduled backups must be in a bucket.
    pub fn needs_bucket(self) -> bool {
        matches!(self, Self::BreakBucket | Self::DamageBackup)
    }

    /// Whether the cluster must have managed certificates.
    pub fn needs_managed(self) -> bool {
        matches!(self, Self::RotateCa | Self::MissRotation | Self::OutliveCertificates)
            || matches!(self, Self::InviteHost | Self::ExpelHost)
    }

    /// Whether the cluster may have them. No world gives its hosts a recovery file, which a second cluster would need.
    pub fn suits_managed(self) -> bool {
        self.needs_managed()
            || matches!(self, Self::CreateOrDrop | Self::Rename | Self::Restore | Self::Revoke | Self::Snapshot)
            || matches!(self, Self::Drain | Self::Resize | Self::Move | Self::Replace | Self::Upgrade)
            || matches!(self, Self::Import | Self::Shrink | Self::Endure | Self::ChangeSettings)
    }

    /// Whether it needs what came with feature level 13.
    fn needs_level_13(self) -> bool {
        matches!(self, Self::DeferMachine | Self::CancelDeploy | Self::RollingRestart | Self::MountLate)
            || matches!(self, Self::SlowLinks | Self::BreakController | Self::Queue | Self::StreamAnswers)
            || self.needs_bucket()
            || self.has_ledger()
            || self.needs_managed()
            || matches!(self, Self::ChangeSettings | Self::FailEntry | Self::DamageIndex)
    }

    /// Whether it waits for the cluster to move replicas by itself.
    pub fn awaits_healing(self) -> bool {
        matches!(self, Self::Abandon | Self::ReturnHost | Self::PauseHealing | Self::Fill | Self::DamageLog)
            || matches!(self, Self::BreakReplica | Self::CrashLoop | Self::RestartZone)
    }

    /// Whether its checks need a cluster in which no replicas move at its beginning.
    pub fn relies_on_placement(self) -> bool {
        self.awaits_healing()
            || self.rolls_back()
            || matches!(self, Self::Force | Self::RecoverMachine | Self::Endure | Self::Replicas | Self::Differ)
            || matches!(self, Self::SlowElection | Self::DeployBesideBroken | Self::DeferMachine | Self::RollingRestart)
            || matches!(self, Self::SlowLinks | Self::FailEntry | Self::DamageIndex)
            || self.limits_space()
    }

    /// Whether any machine may lose acknowledged writes in it.
    pub fn loses_writes(self) -> bool {
        matches!(self, Self::LoseCluster | Self::RecoverCluster)
    }
}

impl Plan {
    /// The path of the program that the hosts and the operator run.
    pub fn program(&self) -> Result<PathBuf> {
        let program = self.program.clone().map_or_else(|| built::find("telegraft"), Ok)?;
        program.canonicalize().with_context(|| format!("there is no program {}", program.display()))
    }

    /// The operations from which a world draws.
    pub fn operations(&self) -> Vec<Operation> {
        use Operation::{CloseRoute, Deploy, Endure, FirstWrites, HandOver, Import, Replicas, Rollout, Shrink};
        if !self.operations.is_empty() {
            return self.operations.clone();
        }
        let is_missing = |one: Operation| {
            (self.managed && !one.suits_managed())
                || (self.no_rollouts && matches!(one, FirstWrites | Rollout | Import | Shrink | Deploy))
                || ((self.no_rollouts || self.no_healing) && one.needs_revisions())
                || (self.no_healing
                    && (matches!(one, Endure | Deploy | CloseRoute | Replicas | Operation::Crowd | Operation::Differ)
                        || matches!(one, Operation::SlowElection | Operation::DamageIndex)
                        || one.limits_space()
                        || one.awaits_healing()
                        || one.rolls_back()))
                || (self.no_deferrals && one.needs_level_13())
                || (self.no_calls && one == Operation::StreamAnswers)
                || ((self.no_calls || self.no_healing) && matches!(one, Operation::Certify | Operation::Evict))
                || (self.no_calls && (one == HandOver || one.deploys() || one.load().is_some_and(Load::has_calls)))
        };
        Operation::value_variants().iter().copied().filter(|operation| !is_missing(*operation)).collect()
    }

    /// Whether each world has managed certificates.
    pub fn is_managed(&self) -> bool {
        self.managed || self.operations.iter().any(|operation| operation.needs_managed())
    }

    /// The faults from which a world draws.
    pub fn faults(&self) -> &[Fault] {
        if self.faults.is_empty() { Fault::value_variants() } else { &self.faults }
    }

    /// Whether worlds draw from all that there is.
    pub fn is_unlimited(&self) -> bool {
        self.operations.is_empty()
            && self.faults.is_empty()
            && self.hosts.is_none()
            && !self.managed
            && !self.no_calls
            && !self.no_rollouts
            && !self.no_healing
            && !self.no_deferrals
    }

    /// The arguments that, with a seed and a program, decide what happens in a world.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments = vec![format!("--episodes={}", self.episodes)];
        arguments.extend(self.managed.then(|| "--managed".to_owned()));
        arguments.extend(self.no_expiry.then(|| "--no-expiry".to_owned()));
        arguments.extend(self.no_calls.then(|| "--no-calls".to_owned()));
        arguments.extend(self.no_rollouts.then(|| "--no-rollouts".to_owned()));
        arguments.extend(self.no_healing.then(|| "--no-healing".to_owned()));
        arguments.extend(self.no_deferrals.then(|| "--no-deferrals".to_owned()));
        arguments.extend(self.hosts.map(|hosts| format!("--hosts={hosts}")));
        arguments.extend(self.operations.iter().map(|operation| format!("--operations={}", name(operation))));
        arguments.extend(self.faults.iter().map(|fault| format!("--faults={}", name(fault))));
        arguments
    }
}

/// The name of a fault or an operation on the command line.
pub fn name(kind: &impl ValueEnum) -> String {
    kind.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
