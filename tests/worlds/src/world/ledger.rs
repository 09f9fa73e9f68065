//! The *ledger*: a project with strict checks, whose versions have named migrations (`tests/modules/ledger`). Each
//! episode has its own. Owns what was written to its machines, and which migrations each of them must have run.

use std::{cell::RefCell, collections::BTreeMap, fs};

use anyhow::{Context as _, Result, bail, ensure};
use telegraft_client::{Applied, Client, Consistency, Error};
use telegraft_fixtures::ledger;

use super::{
    clients::{connect, is_final},
    episode::Episode,
    hosts::ADMIN_TOKEN,
    operator::Operator,
};

const PROJECT: &str = r#"name = "NAME"
checks = "strict"
machines."NAME/office" = { module = "ledger.wasm", settings.version = "VERSION" }
machines."NAME/branch/*" = { module = "ledger.wasm", quota = 10 }
"#;
/// The machine that the file names, and two that writes create.
const FIRST_MACHINES: [&str; 3] = ["office", "branch/1", "branch/2"];
/// The word before a migration's name in the row that its downgrade adds.
const UNDO: &str = "undo ";

/// A version of the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    name: &'static str,
    module: &'static [u8],
    /// The amount that stands for one euro.
    euro: i64,
    migrations: &'static [&'static str],
}

pub const FIRST: Version = Version { name: "first", module: ledger::FIRST, euro: 1, migrations: &["entries"] };
pub const CENTS: Version =
    Version { name: "cents", module: ledger::CENTS, euro: 100, migrations: &["entries", "cents"] };
/// Its new migration stands before that of [`CENTS`].
pub const MERGED: Version =
    Version { name: "merged", module: ledger::MERGED, euro: 100, migrations: &["entries", "kinds", "cents"] };
/// It deletes the entries of 0 euros.
pub const LOSSY: Version =
    Version { name: "lossy", module: ledger::LOSSY, euro: 100, migrations: &["entries", "kinds", "cents", "purge"] };

#[derive(prost::Message)]
struct NewEntry {
    #[prost(int64, tag = "1")]
    euros: i64,
}

#[derive(prost::Message)]
struct Report {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(string, repeated, tag = "2")]
    runs: Vec<String>,
    #[prost(string, repeated, tag = "3")]
    recorded: Vec<String>,
    #[prost(int64, repeated, tag = "4")]
    amounts: Vec<i64>,
}

/// The migrations and downgrades that a machine has run, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct History(Vec<String>);

impl History {
    /// The migrations that were not undone, in the order in which they have run.
    fn migrations(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for run in &self.0 {
            match run.strip_prefix(UNDO) {
                Some(undone) => names.retain(|name| *name != undone),
                None => names.push(run.as_str()),
            }
        }
        names
    }

    /// This history after the machine has got a version, by the rules in docs/modules/versions.md.
    fn after(&self, version: Version) -> Self {
        let present = self.migrations();
        let undone = present.iter().rev().filter(|name| !version.migrations.contains(*name));
        let added = version.migrations.iter().filter(|name| !present.contains(*name));
        let mut runs = self.0.clone();
        runs.extend(undone.map(|name| format!("{UNDO}{name}")));
        runs.extend(added.map(|name| (*name).to_owned()));
        Self(runs)
    }
}

/// One write. Each has another amount, so the rows show which writes were applied, and how often.
struct Entry {
    machine: String,
    euros: i64,
    /// Whether the machine must have its row.
    applied: Applied,
}

pub struct Ledger<'a> {
    episode: &'a Episode<'a>,
    operator: &'a Operator,
    pub project: String,
    entries: RefCell<Vec<Entry>>,
    /// For each machine, the histories that it may have had at the last check.
    histories: RefCell<BTreeMap<String, Vec<History>>>,
}

/// Has the hosts compile all versions.
pub async fn compile(operator: &Operator) -> Result<()> {
    for version in [FIRST, CENTS, MERGED, LOSSY] {
        fs::write("ledger.wasm", version.module)?;
        operator.at(1, &format!("machine create ledger-{} --module ledger.wasm", version.name)).await?;
    }
    Ok(())
}

impl<'a> Ledger<'a> {
    /// Deploys a new project, and gives its first machines some rows.
    pub async fn create(episode: &'a Episode<'a>, operator: &'a Operator, version: Version) -> Result<Self> {
        let project = format!("ledger-{}", episode.stage.now().as_millis());
        let ledger = Self { episode, operator, project, entries: RefCell::default(), histories: RefCell::default() };
        operator.insist(&ledger.deploy_line(version)?).await?;
        for name in FIRST_MACHINES {
            let machine = ledger.expect_machine(name, version);
            ledger.add_entry(&machine).await?;
            ledger.add_entry(&machine).await?;
        }
        Ok(ledger)
    }

    /// Writes the files of a version, and returns the command that deploys them.
    pub fn deploy_line(&self, version: Version) -> Result<String> {
        let folder = format!("{}-{}", self.project, version.name);
        let file = PROJECT.replace("NAME", &self.project).replace("VERSION", version.name);
        fs::create_dir_all(&folder)?;
        fs::write(format!("{folder}/telegraft.toml"), file)?;
        fs::write(format!("{folder}/ledger.wasm"), version.module)?;
        Ok(format!("deploy {folder}"))
    }

    /// Includes a machine in the checks, and returns its full name. A write may create it with this `version`, or with
    /// that of the next check.
    pub fn expect_machine(&self, name: &str, version: Version) -> String {
        let machine = format!("{}/{name}", self.project);
        self.histories
            .borrow_mut()
            .insert(machine.clone(), vec![History::default().after(version), History::default()]);
        machine
    }

    pub fn machines(&self) -> Vec<String> {
        self.histories.borrow().keys().cloned().collect()
    }

    /// A client of one host, or of all.
    fn client(&self, machine: &str) -> Result<Client> {
        let Episode { stage, hosts, .. } = self.episode;
        let members = hosts.members();
        let known = if stage.one_in(2) { vec![stage.pick(&members)] } else { members };
        Ok(connect(stage, &known, ADMIN_TOKEN)?.machine(machine).with_consistency(Consistency::Linearizable))
    }

    /// Makes one write, and returns its place among the entries, or its failure. The outer error is an answer that no
    /// fault excuses.
    async fn write(&self, machine: &str, euros: i64) -> Result<Result<usize, Error>> {
        let place = self.entries.borrow().len();
        self.entries.borrow_mut().push(Entry { machine: machine.to_owned(), euros, applied: Applied::Unknown });
        let result = self.client(machine)?.write::<()>("ledger.v1.Ledger/Add", &NewEntry { euros }).await;
        self.episode.stage.note(format_args!("{euros} euros for {machine}: {result:?}"));
        self.entries.borrow_mut()[place].applied =
            result.as_ref().map_or_else(|error| error.applied, |()| Applied::Yes);
        if let Err(error) = &result {
            ensure!(error.reason != "REJECTED", "a module does not fit the tables of {machine}: {error}");
            ensure!(!is_final(error.code), "a passing condition gives a final error: {machine}: {error}");
        }
        Ok(result.map(|()| place))
    }

    /// Writes until one write is acknowledged. Returns its place among the entries.
    async fn write_until_acknowledged(&self, machine: &str, euros: impl Fn() -> Result<i64>) -> Result<usize> {
        let write = async || match self.write(machine, euros()?).await {
            Ok(result) => Ok(Ok(result?)),
            Err(inexcusable) => Ok(Err(inexcusable)),
        };
        self.episode.stage.until("a ledger takes no write", write).await?
    }

    /// An amount that no other entry has.
    fn new_euros(&self) -> Result<i64> {
        Ok(i64::try_from(self.entries.borrow().len())? + 1)
    }

    /// Tries to add an entry, as during a fault.
    pub async fn try_entry(&self, machine: &str) -> Result<()> {
        self.write(machine, self.new_euros()?).await.map(drop)
    }

    /// Adds an entry, and returns its place.
    pub async fn add_entry(&self, machine: &str) -> Result<usize> {
        self.write_until_acknowledged(machine, || self.new_euros()).await
    }

    /// Adds an entry that [`LOSSY`] deletes, and returns its place.
    pub async fn add_empty_entry(&self, machine: &str) -> Result<usize> {
        self.write_until_acknowledged(machine, || Ok(0)).await
    }

    /// Notes that the operator has given up the entry at this place, so that its row must be gone.
    pub fn give_up(&self, place: usize) {
        self.entries.borrow_mut()[place].applied = Applied::No;
    }

    /// Checks that all machines run a version, have run each of its migrations once, and have the right rows.
    pub async fn check(&self, version: Version) -> Result<()> {
        for machine in self.machines() {
            // This also creates a machine whose first write has failed.
            self.add_entry(&machine).await?;
            let read = async || Ok(self.client(&machine)?.read::<Report>("ledger.v1.Ledger/Show", &()).await?);
            let report = self.episode.stage.until("a ledger cannot be read", read).await?;
            self.episode.stage.note(format_args!("{machine} shows {report:?}"));
            self.check_migrations(&machine, &report, version)?;
            self.check_rows(&machine, &report, version)?;
        }
        Ok(())
    }

    fn check_migrations(&self, machine: &str, report: &Report, version: Version) -> Result<()> {
        ensure!(report.version == version.name, "{machine} does not run the version {}: {report:?}", version.name);
        let mut histories = self.histories.borrow_mut();
        let possible = histories.get_mut(machine).context("the machine is unknown")?;
        let due: Vec<History> = possible.iter().map(|history| history.after(version)).collect();
        let found = History(report.runs.clone());
        ensure!(due.contains(&found), "a migration has not run once: {machine} has {found:?}, and none of {due:?}");
        ensure!(report.recorded == found.migrations(), "{machine} has recorded other migrations: {report:?}");
        *possible = vec![found];
        Ok(())
    }

    fn check_rows(&self, machine: &str, report: &Report, version: Version) -> Result<()> {
        let entries = self.entries.borrow();
        let own: Vec<&Entry> = entries.iter().filter(|entry| entry.machine == machine).collect();
        for amount in &report.amounts {
            let is_written = own.iter().any(|entry| entry.euros * version.euro == *amount);
            ensure!(is_written, "{machine} has the amount {amount}, which no write explains: {report:?}");
        }
        for Entry { euros, .. } in &own {
            // Only the entry of 0 euros has several writes, if its first one has failed.
            let writes = own.iter().filter(|entry| entry.euros == *euros);
            let least = writes.clone().filter(|entry| entry.applied == Applied::Yes).count();
            let most = writes.filter(|entry| entry.applied != Applied::No).count();
            match report.amounts.iter().filter(|amount| **amount == euros * version.euro).count() {
                rows if rows < least => bail!("{machine} has lost the acknowledged entry of {euros} euros: {report:?}"),
                rows if rows > most => bail!("{machine} has {rows} entries of {euros} euros, not {most}: {report:?}"),
                _ => {}
            }
        }
        Ok(())
    }

    /// Compares the replicas of each machine, and then drops it.
    pub async fn finish(&self) -> Result<()> {
        self.operator.until_healthy().await?;
        for machine in self.machines() {
            let compared = self.operator.insist(&format!("status --digest --machine {machine}")).await;
            compared.context("the replicas of a migrated machine differ")?;
            self.operator.until_gone(&machine, &format!("machine drop {machine} --yes")).await?;
        }
        Ok(())
    }
}
