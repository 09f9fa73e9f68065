//! A machine that grows on disks whose free space follows the data. Owns the checks that a migration is admitted only
//! if it fits, and that a machine which runs out of space stops no host and no other machine, and resumes by itself.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use telegraft_client::{Client, Consistency};
use telegraft_disk::Call;
use telegraft_tests::probe::{PROBE, Probe, QUERY, RUN};

use super::{
    clients::connect,
    episode::Episode,
    hosts::{ADMIN_TOKEN, disk},
    idlers::{Patience, RECOVERY, write_main},
    operator::Operator,
};
use crate::plan::Feature;

const MACHINE: &str = "bulk";
/// The machine begins with 3 MiB. Its migration adds 9 MiB, and so does its large write.
const FIRST_ROWS: u32 = 768;
const ALL_ROWS: u32 = 4 * FIRST_ROWS;
const COPYING: Probe =
    Probe { version: "2.0.0", schema: 2, init: "CREATE TABLE copy AS SELECT k, v, v AS w, v AS x FROM t", ..PROBE };

const MIB: u64 = 1 << 20;
/// The default of `disk.free_min`.
const FREE_MIN_BYTES: u64 = 512 * MIB;
/// The space beyond that which is too little for the migration, and plenty for the world's other machines.
const TIGHT_BYTES: u64 = 4 * MIB;
/// What another program leaves of a disk: too little for the growth, and enough for the log during a few seconds.
const LAST_BYTES: u64 = 8 * MIB;
/// What it leaves later: still less than a host's reserve, and enough for the log during any fault.
const SCARCE_BYTES: u64 = 100 * MIB;
/// How long the operator waits for a growth that may halt all replicas.
const GROWTH_TIME_MAX: Duration = Duration::from_secs(2);

/// How the machine grows.
#[derive(Clone, Copy, Debug)]
enum Cause {
    Migration,
    Write,
}

pub struct Growth<'a> {
    episode: &'a Episode<'a>,
    operator: &'a Operator,
    client: Client,
    /// The command that activates the module whose migration copies the table.
    activation: String,
    voters: Vec<u8>,
}

/// Creates the machine, and uploads its second module. Returns the digest of that.
pub async fn create(operator: &Operator) -> Result<String> {
    fs::write("bulk.wasm", PROBE.build()?)?;
    fs::write("bulk-copying.wasm", COPYING.build_after(&PROBE)?)?;
    operator.run(&format!("machine create {MACHINE} --module bulk.wasm --replicas 3")).await?;
    let uploaded = operator.insist(&format!("module upload bulk-copying.wasm --machine {MACHINE}")).await?;
    Ok(uploaded["digest"].as_str().context("no digest")?.to_owned())
}

impl<'a> Growth<'a> {
    pub async fn prepare(episode: &'a Episode<'a>, operator: &'a Operator) -> Result<Self> {
        let activation = format!("module activate {} --machine {MACHINE}", create(operator).await?);
        let client = connect(episode.stage, &episode.hosts.members(), ADMIN_TOKEN)?.machine(MACHINE);
        let client = client.with_consistency(Consistency::Linearizable).with_timeout(GROWTH_TIME_MAX);
        let growth = Self { episode, operator, client, activation, voters: operator.hosts_of(MACHINE).await? };
        episode.stage.until("a new machine takes no write", async || growth.fill(FIRST_ROWS).await).await?;
        Ok(growth)
    }

    /// Asks for a migration that would take disks below `disk.free_min`. Asks again during the fault, when there is
    /// room.
    pub async fn migrate_tightly(&self) -> Result<()> {
        let Self { episode, operator, .. } = self;
        let Episode { stage, hosts, cast, .. } = episode;
        // Hosts with so little space would shed their replicas.
        operator.insist("cluster healing pause").await?;
        // The state that is kept for a rollback then shares its chunks, so only the migration itself needs space.
        let snapshot = format!("machine snapshot {MACHINE}");
        for host in &self.voters {
            stage.until("no snapshot is taken", async || operator.at(*host, &snapshot).await).await?;
        }
        let tight_hosts = self.draw_hosts();
        self.leave_free(&tight_hosts, FREE_MIN_BYTES + TIGHT_BYTES)?;
        let ran = operator.attempt(cast.terminal, &self.activation).await?;
        // The replicas apply what was accepted, and the hosts measure their disks.
        stage.pause(1_500..1_501).await;
        let free_bytes = least_free_bytes(&tight_hosts)?;
        // Other machines may free or take space meanwhile, so the verdicts depend on what is left.
        ensure!(
            !ran.is_done || free_bytes >= FREE_MIN_BYTES,
            "a migration was accepted that does not fit: it has left {} MiB",
            free_bytes / MIB
        );
        if free_bytes >= FREE_MIN_BYTES + TIGHT_BYTES / 2 {
            let written = write_main(stage, &hosts.members(), Patience::USUAL).await;
            written.context("a migration without space has stopped another machine")?;
        }
        if ran.errors.contains("DISK_FULL") {
            stage.occurs(Feature::RefusedLargeMigration);
        }
        self.make_room(&tight_hosts)?;
        operator.insist("cluster healing resume").await?;
        // `finish` repeats it.
        let _ = episode.during_fault(operator.at(cast.terminal, &self.activation)).await?;
        self.finish(Cause::Migration).await
    }

    /// Another program fills disks just after the cluster has accepted the growth. The fault meets the replicas that
    /// wait.
    pub async fn run_out_of_space(&self) -> Result<()> {
        let Self { episode, operator, .. } = self;
        let Episode { stage, hosts, .. } = episode;
        let cause = stage.pick(&[Cause::Migration, Cause::Write]);
        let full_hosts = self.draw_hosts();
        let database = format!("machines/{}/machine.db", operator.groups().await?[MACHINE]);
        // The replicas commit the first rows. Then the stall holds the growth back until the disks are full.
        stage.pause(1_000..1_001).await;
        for host in &full_hosts {
            disk(*host)?.stall(Call::Write, &database)?;
        }
        let fill_disks = async {
            stage.pause(500..1_000).await;
            self.leave_free(&full_hosts, LAST_BYTES)?;
            hosts.resume_disks()
        };
        // `finish` finds out whether the machine has grown.
        let (_, filled) = tokio::join!(self.grow(cause), fill_disks);
        filled?;
        stage.pause(1_000..2_000).await;
        self.leave_free(&full_hosts, SCARCE_BYTES)?;

        let is_reported = async || {
            let status = operator.attempt(stage.pick(&hosts.members()), "status").await?.document.to_string();
            ensure!(status.contains("disk space"), "{status}");
            Ok(status)
        };
        let status = stage.within(RECOVERY, "`status` does not report a full disk", is_reported).await?;
        if status.contains("MiB of free disk space") {
            stage.occurs(Feature::WaitedForSpace);
        }
        if let [full_host] = full_hosts[..] {
            let others: Vec<u8> = hosts.members().into_iter().filter(|host| *host != full_host).collect();
            write_main(stage, &others, Patience::USUAL).await.context("one full disk has stopped another machine")?;
        }
        episode.during_fault(stage.pause(0..1_000)).await?;
        self.make_room(&full_hosts)?;
        self.finish(cause).await
    }

    /// One of the machine's hosts, or all of them.
    fn draw_hosts(&self) -> Vec<u8> {
        let stage = self.episode.stage;
        if stage.one_in(2) { self.voters.clone() } else { vec![stage.pick(&self.voters)] }
    }

    fn leave_free(&self, hosts: &[u8], bytes: u64) -> Result<()> {
        self.episode.stage.note(format_args!("the hosts {hosts:?} have {} MiB free", bytes / MIB));
        hosts.iter().try_for_each(|host| Ok(disk(*host)?.leave_free(bytes)?))
    }

    fn make_room(&self, hosts: &[u8]) -> Result<()> {
        self.episode.stage.note(format_args!("the hosts {hosts:?} have room again"));
        hosts.iter().try_for_each(|host| Ok(disk(*host)?.remove_capacity()?))
    }

    /// Adds rows of one page each, until there are so many.
    async fn fill(&self, rows: u32) -> Result<()> {
        let sql = format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
             INSERT OR IGNORE INTO t SELECT i, zeroblob(4000) FROM n"
        );
        self.client.write_bytes(RUN, sql.into(), None).await?;
        Ok(())
    }

    /// Makes one attempt to grow. A repetition changes nothing.
    async fn grow(&self, cause: Cause) -> Result<()> {
        self.episode.stage.note(format_args!("the machine grows by a {cause:?}"));
        match cause {
            Cause::Write => self.fill(ALL_ROWS).await,
            Cause::Migration => {
                let terminal = self.episode.cast.terminal;
                self.operator.interrupt(terminal, &self.activation, GROWTH_TIME_MAX).await?.result().map(drop)
            }
        }
    }

    /// Completes the growth, compares the replicas, and drops the machine.
    async fn finish(&self, cause: Cause) -> Result<()> {
        let Self { episode, operator, .. } = self;
        operator.until_healthy().await.context("a machine does not resume when there is room")?;
        episode.stage.until("a machine cannot grow although there is room", async || self.grow(cause).await).await?;
        let (table, rows) = match cause {
            Cause::Migration => ("copy", FIRST_ROWS),
            Cause::Write => ("t", ALL_ROWS),
        };
        let sql = format!("SELECT CAST(count(*) AS TEXT) FROM {table}");
        let count = async || Ok(self.client.read_bytes(QUERY, sql.clone().into()).await?.payload);
        let counted = episode.stage.until("a machine that has grown cannot be read", count).await?;
        ensure!(counted == rows.to_string(), "the table {table} has {counted:?} rows instead of {rows}");
        let compared = operator.insist(&format!("status --digest --machine {MACHINE}")).await;
        compared.context("the replicas differ after a lack of space")?;
        operator.until_gone(MACHINE, &format!("machine drop {MACHINE} --yes")).await
    }
}

fn least_free_bytes(hosts: &[u8]) -> Result<u64> {
    let mut least = u64::MAX;
    for host in hosts {
        least = least.min(disk(*host)?.free_bytes()?.context("a disk has no capacity")?);
    }
    Ok(least)
}
