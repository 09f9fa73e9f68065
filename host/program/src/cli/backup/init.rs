//! `telegraft cluster init --from`: what a new cluster begins with.

use std::path::Path;

use clap::Args;
use serde_json::Value;
use telegraft_cli_base::{
    connect::Connection,
    failure::Failure,
    output::{Output, quoted},
};
use telegraft_directory::{MAIN_GROUP, MAIN_NAME};
use telegraft_wasm::Compiler;
use tempfile::TempDir;

use super::{
    file::Backup,
    moment,
    plan::{Choice, Found, Plan},
    put::{Continues, REPLICAS, Wanted, put},
    records::{NOT_SAVED, mark_as_copy},
    whole::{self, Options},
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
    choice: Choice,
    /// Restore only the machines, without the tokens, webhooks and other records of the old cluster
    #[arg(long)]
    without_records: bool,
    #[command(flatten)]
    hold: AlarmHold,
}

/// What a cluster that does not exist yet is to begin with.
pub struct Beginning<'a> {
    found: Found,
    /// The folder of compiled modules, and their compiler.
    compiler: (TempDir, Compiler),
    args: &'a FromArgs,
}

impl<'a> Beginning<'a> {
    /// Reads and checks a backup, or scheduled backups.
    ///
    /// # Errors
    ///
    /// If they cannot be restored.
    pub async fn of(place: &Path, args: &'a FromArgs) -> Result<Self, Failure> {
        let (mut found, compiler) = (Plan::find(place, &args.choice, "").await?, temporary_compiler()?);
        if let Found::Cluster(plan) = &mut found {
            moment::align(plan, &compiler.1).await;
        }
        Ok(Self { found, compiler, args })
    }

    /// Restores it in the cluster that was just created, and prints the report. `result` has the other keys of its JSON.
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
        let FromArgs { without_records, hold, .. } = self.args;
        let connection = async {
            let connection = connection?.to_machine("");
            mark_as_copy(&connection).await.map(|()| connection)
        };
        let connection = connection.await;
        let plan = match self.found {
            Found::Machine(backup) => return fill_main(connection, (&backup, *hold), result, output).await,
            Found::Cluster(plan) => plan,
        };
        let options = Options { machines: true, records: !without_records, hold: *hold, ..Options::default() };
        let connection = connection
            .map_err(|failure| failure.after(&format!("{LACKS_DATA}. {}", options.how_to_continue(&plan))))?;
        whole::run(&connection, (&plan, &self.compiler.1), options).await?.report(result, false, output)
    }
}

/// Restores a machine's backup as `main`.
async fn fill_main(
    connection: Result<Connection, Failure>,
    (backup, hold): (&Backup, AlarmHold),
    mut result: Value,
    output: Output,
) -> Result<(), Failure> {
    let wanted = Wanted::new(MAIN_NAME, REPLICAS, hold);
    let restored =
        async { put(&connection?, backup.content_of(None), wanted, Some(Continues::AfterReplaced), false).await };
    restored.await.map_err(|failure| {
        let (file, flag) = (quoted(&backup.file), hold.flag());
        failure.after(&format!("{LACKS_DATA}. To continue, run `telegraft restore {file} --into main --replace --continue {MAIN_GROUP}{flag}`"))
    })?;
    if output.json {
        result["possibly_old"] = backup.contents.is_possibly_old().into();
        return output.json(&hold.added_to(Held::All.added_to(result)));
    }
    output.line(&format!("restored 1 machine; hosts that join get the missing replicas\n{NOT_SAVED}"));
    Held::All.print(output);
    hold.print(output);
    Ok(())
}
