//! One world, inside of the simulation: it creates a cluster, plays its episodes while clients call, and checks the
//! outcome. This is ordinary code for tokio. Its clock, its sockets and its child processes are simulated under it.
//!
//! | file | owns |
//! |---|---|
//! | `stage.rs` | what all parts share: random numbers, the journal, waiting |
//! | `script.rs` | the world's operations, faults and loads |
//! | `wires.rs` | the links between hosts |
//! | `hosts.rs` | their processes and disks |
//! | `operator.rs` | the commands that are run |
//! | `advice.rs` | what follows one that has failed |
//! | `clients.rs` | the calls, and their history |
//! | `tabs.rs` | calls through WebSockets, and idle sockets |
//! | `signals.rs` | alarms, a subscription and a webhook |
//! | `watchers.rs` | live reads |
//! | `money.rs` | machines that call each other and an HTTP server |
//! | `answers.rs` | responses that arrive in parts |
//! | `tenants.rs` | machines that first writes create |
//! | `rollouts.rs` | the changes of their modules |
//! | `imports.rs` | rows that the operator imports |
//! | `desk.rs` | a project's deployments, and the webhooks that it gets |
//! | `gate.rs`, `overlap.rs` | routes that are flooded and closed, and secrets that are rotated |
//! | `authority.rs`, `certificates.rs` | a CA, and the cluster's orders there |
//! | `managed.rs` | managed certificates: rotations, invitations, removals and long outages |
//! | `stored_settings.rs` | changes of the settings that the cluster stores |
//! | `studio.rs`, `revisions.rs` | a project's versions, and its rollbacks, rival deployers and restores |
//! | `ledger.rs`, `migrations.rs` | a project with named migrations, and its deployments, rollbacks and restores |
//! | `cabinet.rs`, `attachments.rs` | a project's files, and their removal after restores, copies and drops |
//! | `lobby.rs` | logins, and their ends |
//! | `idlers.rs` | idle machines, and what must hold while a fault lasts |
//! | `crowd.rs`, `differing.rs` | dozens of mostly idle machines; a replica that differs |
//! | `failing_entry.rs` | a write that fails on one host or on all |
//! | `damaged_index.rs` | an index that differs from its table |
//! | `shops.rs`, `till.rs` | machines that charge cards and sell tickets |
//! | `outside.rs` | what these reach outside of the cluster |
//! | `cast.rs` | the hosts and the machine of an episode |
//! | `faults.rs`, `episode.rs` | its fault, and when that begins and ends |
//! | `conditions.rs` | the conditions that must hold during the fault, and end after it |
//! | `operations.rs` | the operations on names, hosts and tenants |
//! | `trade.rs`, `restores.rs`, `copies.rs`, `disasters.rs` | those on the shops |
//! | `unfinished.rs` | a restore of the cluster whose command is killed |
//! | `repairs.rs` | those on machines of their own |
//! | `evictions.rs` | those in which a module drops a machine |
//! | `vault.rs` | those on kept states and old modules |
//! | `healing.rs` | those in which the cluster moves replicas by itself |
//! | `breakage.rs` | replicas that cannot start, and hosts in a crash loop |
//! | `late_mount.rs` | a disk that is mounted after its host was replaced |
//! | `elections.rs` | a leader's death on slow disks |
//! | `slow_links.rs` | round trips of seconds |
//! | `zones.rs` | machines that are created while a zone restarts |
//! | `growth.rs` | a machine that outgrows its disks |
//! | `controllers.rs` | a controller that hangs or fails |
//! | `backups.rs` | the folder or the bucket of the scheduled backups |
//! | `diary.rs`, `bucket_faults.rs` | a machine whose restores are checked; outages of the bucket, and damage in it |
//! | `queues.rs` | calls that wait for a lock or a job, and streams that run in steps |
//! | `restarts.rs` | rolling restarts behind a load balancer |

mod advice;
mod answers;
mod attachments;
mod authority;
mod backups;
mod breakage;
mod bucket_faults;
mod cabinet;
mod cast;
mod certificates;
mod clients;
mod conditions;
mod controllers;
mod copies;
mod crowd;
mod damaged_index;
mod desk;
mod diary;
mod differing;
mod disasters;
mod elections;
mod episode;
mod evictions;
mod failing_entry;
mod faults;
mod gate;
mod growth;
mod healing;
mod hosts;
mod idlers;
mod imports;
mod late_mount;
mod ledger;
mod lobby;
mod managed;
mod migrations;
mod money;
mod operations;
mod operator;
mod outside;
mod overlap;
mod queues;
mod repairs;
mod restarts;
mod restores;
mod revisions;
mod rollouts;
mod script;
mod shops;
mod signals;
mod slow_links;
mod stage;
mod stored_settings;
mod studio;
mod tabs;
mod tenants;
mod till;
mod trade;
mod unfinished;
mod vault;
mod watchers;
mod wires;
mod zones;

use std::{fs, rc::Rc, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use prost::Message as _;
use telegraft_linearizability::names::NAMES;
use telegraft_proto::kv::GetRequest;
use telegraft_tests::sign_in::Provider;
use tokio::task::LocalSet;

use self::{
    attachments::Attachments,
    authority::Authority,
    breakage::Breakage,
    clients::Clients,
    desk::Desk,
    episode::Episode,
    faults::Faults,
    growth::Growth,
    healing::Healing,
    hosts::Hosts,
    idlers::Idlers,
    lobby::{Lobby, PROVIDER_ADDRESS},
    managed::Managed,
    migrations::Migrations,
    money::Money,
    operations::Operations,
    operator::Operator,
    outside::Outside,
    revisions::Revisions,
    rollouts::Rollouts,
    script::Script,
    shops::{Expected, Pace, Shops},
    signals::Signals,
    stage::Stage,
    studio::Studio,
    till::Till,
    trade::Trade,
    vault::Vault,
    watchers::Watcher,
};
pub use self::{hosts::COMPILED, stage::JOURNAL};
use crate::{
    plan::{Fault, Load, Operation, Plan, name},
    tally::{EPISODE, WITH},
};

/// More simulated time than any episode needs.
const EPISODE_TIME_MAX: Duration = Duration::from_secs(300);

/// Runs the world of the plan's first seed.
pub fn run(plan: &Plan) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let (stage, mut failures) = Stage::new(plan.first.unwrap_or_default());
        tokio::select! {
            biased;
            Some(failure) = failures.recv() => Err(failure),
            result = play(plan, stage) => result,
            () = tokio::time::sleep(EPISODE_TIME_MAX * (plan.episodes + 1)) => Err(anyhow!("the world does not end")),
        }
    })
}

async fn play(plan: &Plan, stage: Rc<Stage>) -> Result<()> {
    let script = Script::draw(&stage, plan);
    stage.note(format_args!("{script:?}"));
    let world = World::create(plan, &script, stage).await?;
    if plan.episodes == 0 {
        return world.compile(plan).await;
    }
    let (keeping, losing) = script.episodes.split_at(script.episodes.partition_point(|(one, _)| !one.loses_writes()));
    world.play(keeping).await?;
    world.operations.rollouts.check(None).await?;
    world.clients.finish(&world.operations.existing()).await?;
    for (name, watcher) in world.watchers.iter().enumerate() {
        watcher.finish(world.operations.existing().contains(&name)).await?;
    }
    if let Some(signals) = &world.signals {
        signals.finish().await?;
    }
    world.money.finish().await?;
    world.play(losing).await?;
    if let Some(shops) = &world.shops {
        shops.check(Expected::Exact).await?;
    }
    world.operator.until_healthy().await?;
    if let Some(authority) = &world.authority
        && !losing.is_empty()
    {
        certificates::until_renewed(authority).await?;
    }
    if let Some(location) = world.hosts.backups()
        && world.hosts.has_conditions()
    {
        world.operator.insist(&format!("backup verify {location}")).await?;
    }
    world.hosts.check_output()
}

struct World {
    stage: Rc<Stage>,
    hosts: Rc<Hosts>,
    operator: Operator,
    outside: Rc<Outside>,
    authority: Option<Rc<Authority>>,
    provider: Provider,
    clients: Rc<Clients>,
    money: Money,
    signals: Option<Rc<Signals>>,
    /// One for each name, if clients call these.
    watchers: Vec<Rc<Watcher>>,
    shops: Option<Rc<Shops>>,
    till: Till,
    desk: Desk,
    studio: Studio,
    idlers: Idlers,
    managed: Managed,
    operations: Operations,
    faults: Faults,
}

impl World {
    /// Creates the cluster, and starts the script's loads.
    async fn create(plan: &Plan, script: &Script, stage: Rc<Stage>) -> Result<Self> {
        fs::write("kv.wasm", telegraft_modules::KV)?;
        fs::write("beacon.wasm", telegraft_modules::BEACON)?;
        fs::write("teller.wasm", telegraft_modules::TELLER)?;
        let hosts = Hosts::start(&stage, plan, script).await?;
        let operator = Operator::new(&stage, &hosts, plan.program()?);
        operator.create_cluster().await.context("creating the cluster")?;
        let managed = Managed::default();
        if hosts.is_managed() {
            managed.check(&operator, &hosts).await.context("creating the cluster")?;
        }
        let clients = Clients::new(&stage, &hosts);
        let outside = Outside::start(&stage).await?;
        let authority = if script.plays(Operation::Certify) {
            Some(Authority::start(&stage, &hosts, &outside).await?)
        } else {
            None
        };
        let money =
            Money::start(&stage, &hosts, &operator, script.has(Load::Tellers)).await.context("creating the tellers")?;
        let shops = if script.has(Load::Shops) {
            Some(Shops::start(&stage, &hosts, &operator, &outside).await.context("creating the shops")?)
        } else {
            None
        };
        let operations =
            Operations::prepare(&stage, &hosts, &operator, &clients, &money, script.has(Load::Names)).await;
        let operations = operations.context("creating the machines")?;
        if script.has(Load::Names) && hosts.knows_proxies() {
            stage.spawn(tabs::browse(stage.clone(), hosts.clone(), clients.clone()));
        }
        let signals =
            if script.has(Load::Signals) { Some(Signals::start(&stage, &hosts, &operator).await?) } else { None };
        let admin = clients::connect(&stage, &hosts.members(), hosts::ADMIN_TOKEN)?;
        let get = GetRequest { key: clients::KEY.to_owned() }.encode_to_vec();
        let watch = |name: &&str| Watcher::start(&stage, &admin, name, "kv.v1.Kv/Get", get.clone().into());
        let watchers = if script.has(Load::Names) { NAMES.iter().map(watch).collect() } else { Vec::new() };
        let faults = Faults::new(&stage, &hosts, &clients, &money);
        let till = Till::default();
        let desk = Desk::default();
        Ok(Self {
            stage,
            hosts,
            operator,
            outside,
            authority,
            provider: Provider::start(PROVIDER_ADDRESS).await?,
            clients,
            money,
            signals,
            watchers,
            shops,
            till,
            desk,
            studio: Studio::default(),
            idlers: Idlers::default(),
            managed,
            operations,
            faults,
        })
    }

    /// Has the hosts compile the modules that the plan's other worlds may need.
    async fn compile(&self, plan: &Plan) -> Result<()> {
        for module in ["beacon", "teller"].into_iter().filter(|module| *module != "teller" || !plan.no_calls) {
            self.operator.at(1, &format!("machine create {module} --module {module}.wasm")).await?;
        }
        if plan.operations().contains(&Operation::Rollout) {
            Rollouts::compile(&self.operator).await?;
        }
        if plan.operations().into_iter().any(|one| one.deploys() && !one.has_users() && !one.has_ledger()) {
            Desk::compile(&self.operator).await?;
        }
        if plan.operations().into_iter().any(Operation::has_ledger) {
            ledger::compile(&self.operator).await?;
        }
        if plan.operations().into_iter().any(Operation::has_users) {
            fs::write("orders.wasm", telegraft_fixtures::ORDERS)?;
            self.operator.at(1, "machine create orders --module orders.wasm").await?;
        }
        if plan.operations().contains(&Operation::StreamAnswers) {
            answers::create(&self.operator).await?;
        }
        if plan.operations().contains(&Operation::Migrate) {
            repairs::create_legacy(&self.operator).await?;
        }
        if plan.operations().into_iter().any(Operation::rolls_back) {
            vault::create(&self.operator, 3).await?;
        }
        if plan.operations().into_iter().any(Operation::limits_space) {
            growth::create(&self.operator).await?;
        }
        if plan.operations().contains(&Operation::Queue) {
            queues::create(&self.operator).await?;
        }
        Ok(())
    }

    async fn play(&self, episodes: &[(Operation, Fault)]) -> Result<()> {
        let Self { stage, hosts, faults, operations, operator, .. } = self;
        for (number, (operation, fault)) in episodes.iter().copied().enumerate() {
            if number > 0 && operation.relies_on_placement() {
                self.operator.until_healed().await?;
            }
            let title = format!("{}{WITH}{}", name(&operation), name(&fault));
            stage.note(format_args!("{EPISODE}{title}"));
            let episode = Episode { stage, hosts, operator, faults, fault, cast: operations.cast() };
            self.play_one(operation, &episode).await.context(title.clone())?;
            if hosts.is_managed() {
                self.managed.check(operator, hosts).await.context(title.clone())?;
            }
            if let Some(backups) = &hosts.backups {
                backups.forget_killed_restores()?;
            }
            if hosts.has_conditions() {
                conditions::until_cleared(operator, hosts).await.context(title)?;
            }
        }
        Ok(())
    }

    /// Plays an episode, and waits until the cluster is healthy.
    async fn play_one(&self, operation: Operation, episode: &Episode<'_>) -> Result<()> {
        let Self { operator, outside, operations, .. } = self;
        let trade = || {
            self.shops.as_deref().map(|shops| Trade { episode, operator, outside, shops }).context("there are no shops")
        };
        let healing = || Healing::prepare(episode, operator, &self.idlers);
        let vault = |replicas| Vault::prepare(episode, operator, replicas);
        let revisions = || Revisions::prepare(episode, operator, &self.studio);
        let migrations = || Migrations::prepare(episode, operator);
        let attachments = || Attachments::prepare(episode, operator);
        match operation {
            Operation::Endure => self.idlers.endure(episode, operator).await?,
            Operation::MountLate => late_mount::play(episode, operator, operations, &self.idlers).await?,
            Operation::Crowd => crowd::play(episode, operator).await?,
            Operation::Queue => queues::play(episode, operator).await?,
            Operation::FailEntry => failing_entry::play(episode, operator).await?,
            Operation::DamageIndex => damaged_index::play(episode, operator).await?,
            Operation::Differ => differing::play(episode, operator).await?,
            Operation::CloseRoute => gate::close_route(episode, operator, outside).await?,
            Operation::Certify => {
                certificates::certify(episode, operator, self.authority.as_deref().context("there is no CA")?).await?;
            }
            Operation::Abandon => healing().await?.abandon(operations).await?,
            Operation::ReturnHost => healing().await?.return_host(false).await?,
            Operation::PauseHealing => healing().await?.return_host(true).await?,
            Operation::Replicas => healing().await?.change_replicas().await?,
            Operation::Fill => healing().await?.fill().await?,
            Operation::DamageLog => healing().await?.damage_log().await?,
            Operation::BreakReplica => healing().await?.replace_broken(Breakage::Unstartable).await?,
            Operation::CrashLoop => healing().await?.replace_broken(Breakage::CrashLoop).await?,
            Operation::SlowElection => elections::play(episode, operator, &self.idlers).await?,
            Operation::SlowLinks => slow_links::play(episode, operator).await?,
            Operation::RestartZone => zones::play(episode, operator).await?,
            Operation::DeployBesideBroken => revisions().await?.beside_broken().await?,
            Operation::DeferMachine => revisions().await?.defer().await?,
            Operation::CancelDeploy => revisions().await?.cancel().await?,
            Operation::MigrateTightly => Growth::prepare(episode, operator).await?.migrate_tightly().await?,
            Operation::RunOutOfSpace => Growth::prepare(episode, operator).await?.run_out_of_space().await?,
            Operation::RollingRestart => restarts::play(episode, operator, &self.idlers).await?,
            Operation::BreakController => controllers::play(episode, operator).await?,
            Operation::ChangeSettings => stored_settings::play(episode).await?,
            Operation::RotateCa => self.managed.rotate(episode).await?,
            Operation::MissRotation => managed::miss_rotation(episode).await?,
            Operation::OutliveCertificates => managed::outlive_certificates(episode).await?,
            Operation::InviteHost => managed::invite_host(episode).await?,
            Operation::ExpelHost => self.managed.expel_host(episode, operations).await?,
            Operation::BreakBucket => bucket_faults::break_bucket(episode).await?,
            Operation::DamageBackup => bucket_faults::damage_backup(episode).await?,
            Operation::RollBack => vault(3).await?.roll_back().await?,
            Operation::DamageChunk => vault(3).await?.damage_chunk().await?,
            Operation::LackSpace => vault(3).await?.lack_space().await?,
            Operation::OutdateModules => vault(1).await?.outdate_modules().await?,
            Operation::Deploy => self.desk.deploy(episode, operator).await?,
            Operation::UndoDeploy => revisions().await?.undo().await?,
            Operation::RaceDeploys => revisions().await?.race().await?,
            Operation::LeaveDeploy => revisions().await?.leave().await?,
            Operation::RestoreProject => revisions().await?.restore().await?,
            Operation::DeployMigration => migrations().await?.deploy().await?,
            Operation::UndoMigration => migrations().await?.undo().await?,
            Operation::RestoreUnmigrated => migrations().await?.restore().await?,
            Operation::RefuseDataLoss => migrations().await?.refuse_loss().await?,
            Operation::Attach => attachments().await?.attach().await?,
            Operation::RestoreFiles => attachments().await?.restore().await?,
            Operation::CopyFiles => attachments().await?.copy(outside).await?,
            Operation::SignIn => Lobby { episode, operator, provider: &self.provider }.play(outside).await?,
            Operation::SqlWrite => repairs::write_sql(episode, operator).await?,
            Operation::Migrate => repairs::migrate(episode, operator).await?,
            Operation::Force => repairs::lose_majority(episode, operator, false).await?,
            Operation::RecoverMachine => repairs::lose_majority(episode, operator, true).await?,
            Operation::StreamAnswers => answers::play(episode, operator).await?,
            Operation::Evict => evictions::evict(episode, operator).await?,
            Operation::HandOver => self.till.hand_over(episode, operator, outside).await?,
            Operation::RestoreShops => trade()?.restore_shops().await?,
            Operation::RestoreShop => trade()?.restore_shop().await?,
            Operation::DropShop => trade()?.drop_shop().await?,
            Operation::RestoreRecords => trade()?.restore_records().await?,
            Operation::CopyMachine => trade()?.copy_machine().await?,
            Operation::CopyCluster => trade()?.copy_cluster().await?,
            Operation::CopyDisk => trade()?.copy_disk().await?,
            Operation::LoseCluster => trade()?.lose_cluster().await?,
            Operation::RecoverCluster => trade()?.recover_cluster().await?,
            _ => return operations.end(operations.play(operation, episode).await?).await,
        }
        self.shops.iter().for_each(|shops| shops.set_pace(Pace::Calm));
        operations.end(None).await
    }
}
