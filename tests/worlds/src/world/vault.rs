//! The operations on kept states and old modules. Each has a machine of its own, whose replicas must all return to the
//! rows that they had before a migration.

use std::{fs, os::unix::fs::FileExt as _};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_client::{Client, Consistency};
use telegraft_disk::Call;
use telegraft_tests::probe::{PROBE, Probe, QUERY, RUN, VERSION};

use super::{
    clients::connect,
    episode::Episode,
    hosts::{ADMIN_TOKEN, data, disk, output},
    operator::{Operator, objects},
};
use crate::plan::Feature;

const VAULT: &str = "vault";
const NEXT: Probe = Probe { version: "2.0.0", schema: 2, init: "ALTER TABLE t ADD COLUMN changed", ..PROBE };
/// Rows for twenty chunks, and so for a pack in a scheduled backup.
const FILL: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 80) \
                    INSERT OR IGNORE INTO t SELECT i, hex(randomblob(1500)) FROM n";
/// A machine keeps the modules of so many activations.
const MODULES_KEPT: usize = 32;
/// So many removals of modules make a snapshot due.
const REMOVALS: usize = 9;

/// When the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Moment {
    Activation,
    /// Afterward, while the replicas cannot write the state, and have only pinned it.
    Pinned,
    /// While the state is on one of its ways into other files.
    Detour,
    Rollback,
}

pub struct Vault<'a> {
    episode: &'a Episode<'a>,
    operator: &'a Operator,
    client: Client,
    /// The digest of the second module.
    next: String,
    /// The rows before the migration.
    rows: Vec<u8>,
}

/// Creates the machine, and uploads its second module. Returns the digest of that.
pub async fn create(operator: &Operator, replicas: u8) -> Result<String> {
    fs::write("vault.wasm", PROBE.build()?)?;
    fs::write("vault-next.wasm", NEXT.build_after(&PROBE)?)?;
    operator.run(&format!("machine create {VAULT} --module vault.wasm --replicas {replicas}")).await?;
    let uploaded = operator.insist(&format!("module upload vault-next.wasm --machine {VAULT}")).await?;
    Ok(uploaded["digest"].as_str().context("no digest")?.to_owned())
}

/// The operations.
impl<'a> Vault<'a> {
    pub async fn prepare(episode: &'a Episode<'a>, operator: &'a Operator, replicas: u8) -> Result<Self> {
        let next = create(operator, replicas).await?;
        let stage = episode.stage;
        let client = connect(stage, &episode.hosts.members(), ADMIN_TOKEN)?.machine(VAULT);
        let client = client.with_consistency(Consistency::Linearizable);
        let vault = Self { episode, operator, client, next, rows: Vec::new() };
        vault.write(RUN, FILL).await?;
        Ok(Self { rows: vault.read().await?, ..vault })
    }

    /// Migrates, changes rows, and returns to the kept state.
    pub async fn roll_back(&self) -> Result<()> {
        let episode = self.episode;
        let stage = self.episode.stage;
        let moment =
            stage.pick(&[Moment::Activation, Moment::Pinned, Moment::Detour, Moment::Detour, Moment::Rollback]);
        stage.note(format_args!("the moment of the fault: {moment:?}"));
        if stage.one_in(3) {
            self.compact().await?;
        }
        if moment == Moment::Pinned {
            let states = format!("machines/{}/states/", self.group().await?);
            episode
                .hosts
                .members()
                .into_iter()
                .try_for_each(|host| anyhow::Ok(disk(host)?.stall(Call::Write, &states)?))?;
        } else if moment == Moment::Activation {
            self.in_fault(&self.activation()).await?;
        }
        self.migrate().await?;
        self.change(stage.pick(&[1, 20])).await?;
        match moment {
            Moment::Activation => {}
            Moment::Pinned => {
                // The machines commit, and may begin a WAL checkpoint.
                stage.pause(0..1_500).await;
                episode.during_fault(async {}).await?;
                stage.occurs(Feature::PinnedState);
            }
            Moment::Detour => self.take_detour().await?,
            Moment::Rollback => drop(self.in_fault(&self.rollback()).await?),
        }
        self.finish().await
    }

    /// Damages the kept state of one replica, which its host must find and repair.
    pub async fn damage_chunk(&self) -> Result<()> {
        let Episode { stage, hosts, .. } = self.episode;
        self.migrate().await?;
        self.change(stage.pick(&[1, 80])).await?;
        if stage.one_in(2) {
            self.compact().await?;
        }
        // Often that of the fault, which may then find the damage while it reaches no other replica.
        let voters = self.voters().await?;
        let victim = self.episode.cast.victims[0];
        let host = if voters.contains(&victim) && stage.one_in(2) { victim } else { stage.pick(&voters) };
        // This waits until the state is written.
        stage.until("no snapshot is taken", async || self.operator.at(host, &of("machine snapshot")).await).await?;
        let path = data(host).join(format!("machines/{}/states/chunks-1", self.group().await?));
        // The rows of the first state are there.
        let at = stage.draw(|rng| rng.usize(20_000..100_000));
        let logged = output(host)?.len();
        let wrong = !*fs::read(&path)?.get(at).context("the file of chunks is too short")?;
        hosts.expect_damage(host)?;
        fs::File::options().write(true).open(&path)?.write_all_at(&[wrong], at as u64)?;
        self.episode.during_fault(stage.pause(0..8_000)).await?;
        let is_found = async || {
            let said = output(host)?.split_off(logged);
            let remains = fs::read(&path).is_ok_and(|now| now.get(at) == Some(&wrong));
            ensure!(!remains || said.contains("rebuilt"), "it is still at byte {at} of {}", path.display());
            Ok(if said.contains("mended=1") { Feature::MendedChunk } else { Feature::RebuiltKeptState })
        };
        stage.occurs(stage.until("a damaged chunk is not repaired", is_found).await?);
        self.finish().await
    }

    /// Migrates while a replica has no space for the kept state. Only a fault may hide that.
    pub async fn lack_space(&self) -> Result<()> {
        let Episode { stage, hosts, cast, .. } = self.episode;
        let host = stage.pick(&self.voters().await?);
        let logged = output(host)?.len();
        hosts.set_full(host, true)?;
        stage.pause(0..3_000).await;
        let refused = self.operator.attempt(cast.terminal, &of(&self.activation())).await?;
        if refused.is_done {
            // The full host may have shed its replica by then.
            let has_left = !self.voters().await?.contains(&host);
            let has_halted = output(host)?.split_off(logged).contains("the machine has halted");
            ensure!(
                has_left && !has_halted,
                "a migration was accepted although host {host} has no space for its state"
            );
        }
        if refused.errors.contains("DISK_FULL") {
            stage.occurs(Feature::RefusedActivation);
        }
        self.in_fault(&self.activation()).await?;
        self.migrate().await?;
        self.change(20).await?;
        self.finish().await
    }

    /// Activates so many builds that the first ones are removed, while the machine gets new replicas. Begins with one
    /// replica, because each of them compiles each build.
    pub async fn outdate_modules(&self) -> Result<()> {
        let stage = self.episode.stage;
        let host = self.voters().await?[0];
        let module = fs::read("vault.wasm")?;
        let mut lines = Vec::new();
        for number in 0..MODULES_KEPT + REMOVALS {
            // A custom section without a name.
            fs::write(format!("build-{number}.wasm"), [&module[..], &[0, 2, 0, number as u8]].concat())?;
            lines.push(of(&format!("module activate build-{number}.wasm")));
        }
        let (early, late) = lines.split_at(lines.len() - 3);
        for line in early {
            stage.until("a build cannot be activated", async || self.operator.at(host, line).await).await?;
        }
        self.compact().await?;
        self.operator.insist(&of("machine replicas 3")).await?;
        let activate = async {
            // The first build has been removed by now.
            for line in late.iter().chain(&early[..1]) {
                self.operator.at(self.episode.cast.terminal, line).await?;
            }
            anyhow::Ok(())
        };
        let _ = self.episode.during_fault(activate).await?;
        self.operator.until_healthy().await?;
        let listed = objects(&self.operator.insist(&of("module list")).await?["modules"]).count();
        ensure!(listed < early.len(), "a machine keeps {listed} modules");
        for _ in 0..3 {
            self.operator.insist(&of("module rollback")).await?;
        }
        // This module was uploaded before all builds, and must have stayed.
        self.migrate().await?;
        self.change(20).await?;
        self.finish().await
    }
}

/// A command about the machine.
fn of(line: &str) -> String {
    format!("{line} --machine {VAULT}")
}

/// Their steps.
impl Vault<'_> {
    fn activation(&self) -> String {
        format!("module activate {}", self.next)
    }

    fn rollback(&self) -> String {
        format!("module rollback --from {} --discard-since-activation --yes", self.next)
    }

    /// Runs a command during the fault, and waits until the cluster is healthy. Returns whether it has succeeded.
    async fn in_fault(&self, line: &str) -> Result<bool> {
        let ran = self.episode.during_fault(self.operator.at(self.episode.cast.terminal, &of(line))).await?;
        self.operator.until_healthy().await.map(|()| ran.is_ok())
    }

    /// Returns the version of the module.
    async fn write(&self, method: &str, sql: &str) -> Result<Vec<u8>> {
        let write = async || Ok(self.client.write_bytes(method, sql.to_owned().into(), None).await?.payload.to_vec());
        self.episode.stage.until("the vault takes no write", write).await
    }

    /// Changes one in so many rows. An attempt that arrives after the rollback fails.
    async fn change(&self, rarity: u32) -> Result<()> {
        self.write(RUN, &format!("UPDATE t SET v = hex(randomblob(1500)), changed = 1 WHERE k % {rarity} = 0"))
            .await
            .map(drop)
    }

    async fn read(&self) -> Result<Vec<u8>> {
        let sql = "SELECT group_concat(substr(v, 1, 8)) FROM t";
        let read = async || Ok(self.client.read_bytes(QUERY, sql.into()).await?.payload.to_vec());
        self.episode.stage.until("the vault cannot be read", read).await
    }

    async fn group(&self) -> Result<u64> {
        self.operator.groups().await?.get(VAULT).copied().context("the vault is not listed")
    }

    /// The hosts that have it.
    async fn voters(&self) -> Result<Vec<u8>> {
        self.operator.hosts_of(VAULT).await
    }

    /// Repeats a command while another module is active.
    async fn switch_to(&self, module: Probe, line: &str) -> Result<()> {
        let switch = async || {
            if self.write(VERSION, "").await? == module.version.as_bytes() {
                Ok(())
            } else {
                self.operator.run(&of(line)).await.map(drop)
            }
        };
        self.episode.stage.until("the vault keeps its module", switch).await
    }

    async fn migrate(&self) -> Result<()> {
        self.switch_to(NEXT, &self.activation()).await
    }

    /// Has the replicas take two snapshots, after which their logs begin.
    async fn compact(&self) -> Result<()> {
        for host in self.voters().await?.repeat(2) {
            self.write(VERSION, "").await?;
            self.episode
                .stage
                .until("no snapshot is taken", async || self.operator.at(host, &of("machine snapshot")).await)
                .await?;
        }
        Ok(())
    }

    /// Has the kept state shrunk, rebuilt, sent or restored during the fault.
    async fn take_detour(&self) -> Result<()> {
        let Self { episode, operator, .. } = self;
        let stage = self.episode.stage;
        let restore = async |from: &str| {
            operator.replace(episode, VAULT, &format!("restore {from} --into {VAULT} --replace --yes")).await?;
            stage.occurs(Feature::RestoredKeptState);
            operator.insist(&of("machine calls release")).await.map(drop)
        };
        match (stage.draw(|rng| rng.u8(..5)), episode.hosts.backups()) {
            (0, _) => self.in_fault("machine shrink").await.map(drop),
            (1, _) => {
                self.compact().await?;
                self.in_fault("machine rebuild").await.map(drop)
            }
            (2, _) => {
                operator.insist(&of("machine replicas 1")).await?;
                self.compact().await?;
                if !self.in_fault("machine replicas 3").await? {
                    operator.insist(&of("machine replicas 3")).await?;
                }
                operator.settled_voters().await.map(|_| stage.occurs(Feature::SentKeptState))
            }
            (_, Some(folder)) => restore(&self.outlive_backups(&folder).await?).await,
            (_, None) => {
                operator.insist(&of("backup vault.tar")).await?;
                restore("vault.tar").await
            }
        }
    }

    /// Changes rows until the scheduled backups that have first stored the kept state's chunks are removed. Returns the
    /// arguments that restore a later one.
    async fn outlive_backups(&self, folder: &str) -> Result<String> {
        let stage = self.episode.stage;
        let group = format!(".{}", self.group().await?);
        let migrated =
            self.operator.insist(&of("sql \"SELECT 1\" --consistency linearizable")).await?["index"].as_u64();
        let is_outlived = async || {
            self.change(40).await?;
            let listed = self.operator.run(&format!("backup list {folder}")).await?;
            let is_it = |one: &&Value| one["origin"].as_str().is_some_and(|origin| origin.ends_with(&group));
            let found = objects(&listed["clusters"][0]["machines"]).find(is_it).context("it has no backup")?;
            ensure!(found["ranges"][0]["from"]["index"].as_u64() > migrated, "{found}");
            Ok(format!("{folder}/{VAULT} --at latest --origin {}", found["origin"].as_str().unwrap_or_default()))
        };
        let arguments = stage.until("old backups are not removed", is_outlived).await?;
        stage.occurs(Feature::OutlivedBackup);
        Ok(arguments)
    }

    /// Returns to the kept state, compares the replicas, and drops the machine.
    async fn finish(&self) -> Result<()> {
        self.operator.until_healthy().await?;
        self.switch_to(PROBE, &self.rollback()).await?;
        ensure!(
            self.read().await? == self.rows,
            "a rollback has returned to other rows than those before the migration"
        );
        self.operator.insist(&of("status --digest")).await.context("a replica has not returned to the kept state")?;
        self.operator.until_gone(VAULT, &format!("machine drop {VAULT} --yes")).await
    }
}
