//! `telegraft cluster init --from`: what a new cluster begins with.

use std::{collections::BTreeMap, path::Path};

use clap::Args;
use serde_json::Value;
use telegraft_cli_base::{
    connect::Connection,
    failure::Failure,
    machines,
    output::{Output, quoted},
};
use telegraft_directory::{MAIN_GROUP, MAIN_NAME};
use telegraft_restore::{
    file::Backup,
    plan::{Found, Plan, REPLICAS},
    scheduled::INTERIM_SUFFIX,
};
use telegraft_wasm::Compiler;
use tempfile::TempDir;

use super::{
    choice::ChoiceArgs,
    failures::{failure_of, warn},
    moment,
    put::{Continues, Wanted, put},
    records::{NOT_SAVED, mark_as_copy},
    whole::{self, Options, has_empty_main},
};
use crate::cli::{
    held::{AlarmHold, Held},
    module::compiler::temporary_compiler,
};

/// The note of a restore that fails in a new cluster.
const LACKS_DATA: &str = "the cluster was created, but lacks data";

/// The flags of `cluster init` that go with `--from`.
#[derive(Args, Debug)]
#[group(requires = "from", multiple = true, args = ["at", "origin", "partial", "without_records", "hold_alarms"])]
pub struct FromArgs {
    #[command(flatten)]
    choice: ChoiceArgs,
    /// Restore only the machines, without the tokens, webhooks and other records of the old cluster
    #[arg(long)]
    without_records: bool,
    #[command(flatten)]
    hold: AlarmHold,
}

/// The checked backup from which `cluster init --from` fills a new cluster.
pub struct Beginning<'a> {
    found: Found,
    /// The folder of the compiled modules, which is removed on drop.
    _cache: TempDir,
    compiler: Compiler,
    args: &'a FromArgs,
}

impl<'a> Beginning<'a> {
    /// Reads and checks a backup, or scheduled backups.
    ///
    /// # Errors
    ///
    /// If they cannot be restored.
    pub async fn of(place: &Path, args: &'a FromArgs) -> Result<Self, Failure> {
        let mut found = Plan::find(place, &args.choice.chosen(), "", warn).await.map_err(failure_of)?;
        let (cache, compiler) = temporary_compiler()?;
        if let Found::Cluster(plan) = &mut found {
            moment::align(plan, &compiler, BTreeMap::new()).await;
        }
        Ok(Self { found, _cache: cache, compiler, args })
    }

    /// Takes the `failure` of creating the cluster. If the host has a cluster that an interrupted `init --from` may
    /// have left, adds the command that continues that restore.
    pub async fn advise(&self, failure: Failure, connection: &Connection) -> Failure {
        let connection = connection.to_machine("");
        let Ok(cluster) = machines::standing(&connection).await else { return failure };
        let mut machines_present = machines::all(&connection, "").await.unwrap_or_default();
        machines_present.retain(|machine| machine.name.strip_suffix(INTERIM_SUFFIX) != Some(MAIN_NAME));
        let is_empty = machines_present.len() == 1 && has_empty_main(&connection, &machines_present).await;
        if is_empty || (cluster.holds_new_machines && matches!(self.found, Found::Cluster(_))) {
            return failure.after(&format!("an interrupted command may have created it. {}", self.how_to_continue()));
        }
        failure
    }

    fn options(&self) -> Options<'static> {
        Options { machines: true, records: !self.args.without_records, hold: self.args.hold, ..Options::default() }
    }

    fn how_to_continue(&self) -> String {
        match &self.found {
            Found::Cluster(plan) => self.options().how_to_continue(plan),
            Found::Machine(backup) => format!(
                "To continue, run `telegraft restore {} --into main --replace --continue {MAIN_GROUP}{}`",
                quoted(&backup.file),
                self.args.hold.flag()
            ),
        }
    }

    /// Restores the backup in the cluster that was just created, and prints the report. `result` has the other keys of
    /// the report's JSON. `connection` may be a failure, which then gets the same advice as those of the restore.
    ///
    /// # Errors
    ///
    /// Returns the cluster's refusal, with the command that continues.
    pub async fn fill(
        self,
        connection: Result<Connection, Failure>,
        result: Value,
        output: Output,
    ) -> Result<(), Failure> {
        let advised = |failure: Failure| failure.after(&format!("{LACKS_DATA}. {}", self.how_to_continue()));
        let connection = async {
            let connection = connection?.to_machine("");
            mark_as_copy(&connection).await.map(|()| connection)
        };
        let connection = connection.await.map_err(advised)?;
        match &self.found {
            Found::Cluster(plan) => {
                whole::run(&connection, plan, &self.compiler, self.options()).await?.report(result, false, output)
            }
            Found::Machine(backup) => {
                let wanted = Wanted::new(MAIN_NAME, REPLICAS, self.args.hold);
                put(&connection, backup.content_of(None), wanted, Some(Continues::AfterReplaced), false)
                    .await
                    .map_err(advised)?;
                print_main(backup, self.args.hold, result, output)
            }
        }
    }
}

/// Reports that a machine's backup has become `main`.
fn print_main(backup: &Backup, hold: AlarmHold, mut result: Value, output: Output) -> Result<(), Failure> {
    if output.json {
        result["possibly_old"] = backup.contents.is_possibly_old().into();
        return output.json(&hold.added_to(Held::All.added_to(result)));
    }
    output.line(&format!("restored 1 machine; hosts that join get the missing replicas\n{NOT_SAVED}"));
    Held::All.print(output);
    hold.print(output);
    Ok(())
}
