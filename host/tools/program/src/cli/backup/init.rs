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
use telegraft_proto::v1::RestoreIntent;
use telegraft_restore::{
    file::Backup,
    plan::{Plan, REPLICAS, RestoreInput},
    scheduled::INTERIM_SUFFIX,
};
use telegraft_wasm::Compiler;
use tempfile::TempDir;

use super::{
    choice::ChoiceArgs,
    failures::{restore_failure, warn},
    moment,
    records::{NO_RECORDS_NOTE, mark_as_copy},
    restore_all::{self, RestoreOptions, has_empty_main},
    restore_machine::{LogContinuation, RestoreTarget, restore_backup},
    unfinished::{self, Recording},
};
use crate::cli::{
    held_machines::{AlarmHold, HeldMachines},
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
pub struct InitialRestore<'a> {
    found: RestoreInput,
    /// The folder of the compiled modules, which is removed on drop.
    _cache: TempDir,
    compiler: Compiler,
    args: &'a FromArgs,
}

impl<'a> InitialRestore<'a> {
    /// Reads and checks a backup, or scheduled backups.
    ///
    /// # Errors
    ///
    /// If they cannot be restored.
    pub async fn prepare(place: &Path, args: &'a FromArgs) -> Result<Self, Failure> {
        let mut found = Plan::find(place, &args.choice.to_choice(), "", warn).await.map_err(restore_failure)?;
        let (cache, compiler) = temporary_compiler()?;
        if let RestoreInput::Cluster(plan) = &mut found {
            moment::align(plan, &compiler, BTreeMap::new()).await;
        }
        Ok(Self { found, _cache: cache, compiler, args })
    }

    /// Takes the `failure` of creating the cluster. If the host has a cluster that an interrupted `init --from` may
    /// have left, adds the command that continues that restore.
    pub async fn with_advice_to_continue(&self, failure: Failure, connection: &Connection) -> Failure {
        let connection = connection.to_machine("");
        let Ok(cluster) = machines::cluster_facts(&connection).await else { return failure };
        let mut machines_present = machines::local_list(&connection, "").await.unwrap_or_default();
        machines_present.retain(|machine| machine.name.strip_suffix(INTERIM_SUFFIX) != Some(MAIN_NAME));
        let is_empty = machines_present.len() == 1 && has_empty_main(&connection, &machines_present).await;
        if is_empty || (cluster.holds_new_machines && matches!(self.found, RestoreInput::Cluster(_))) {
            return failure
                .with_note(&format!("an interrupted command may have created it. {}", self.how_to_continue()));
        }
        failure
    }

    fn options(&self) -> RestoreOptions<'static> {
        RestoreOptions {
            machines: true,
            records: !self.args.without_records,
            hold: self.args.hold,
            ..RestoreOptions::default()
        }
    }

    /// Advice for the user after an interrupted restore: the command that continues it.
    fn how_to_continue(&self) -> String {
        format!("To continue, run `{}`", self.command_to_continue())
    }

    fn command_to_continue(&self) -> String {
        match &self.found {
            RestoreInput::Cluster(plan) => self.options().command_to_continue(plan),
            RestoreInput::Machine(backup) => format!(
                "telegraft restore {} --into main --replace --continue {MAIN_GROUP}{}",
                quoted(&backup.file),
                self.args.hold.flag()
            ),
        }
    }

    /// Records the restore in the new cluster. This is the first call there, so that an empty cluster does not look
    /// healthy.
    async fn record(&self, connection: &Connection) -> Result<Recording, Failure> {
        let (names, records) = match &self.found {
            RestoreInput::Cluster(plan) => {
                (plan.all_names().map(str::to_owned).collect(), self.options().records && plan.records.is_some())
            }
            RestoreInput::Machine(_) => (vec![MAIN_NAME.to_owned()], false),
        };
        let intent = RestoreIntent { command: self.command_to_continue(), names, records, replaces_through: 0 };
        unfinished::record(connection, intent).await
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
        let advised = |failure: Failure| failure.with_note(&format!("{LACKS_DATA}. {}", self.how_to_continue()));
        let connection = async {
            let connection = connection?.to_machine("");
            let recording = self.record(&connection).await?;
            mark_as_copy(&connection).await.map(|()| (connection, recording))
        };
        let (connection, recording) = connection.await.map_err(advised)?;
        match &self.found {
            RestoreInput::Cluster(plan) => {
                restore_all::run(&connection, plan, &self.compiler, self.options()).await?.report(result, false, output)
            }
            RestoreInput::Machine(backup) => {
                recording.warn_if_impossible();
                let wanted = RestoreTarget::new(MAIN_NAME, REPLICAS, self.args.hold);
                restore_backup(
                    &connection,
                    backup.content_of(None),
                    wanted,
                    Some(LogContinuation::AfterReplaced),
                    false,
                )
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
        return output.json(&hold.add_to_json(HeldMachines::All.add_to_json(result)));
    }
    output.line(&format!("restored 1 machine; hosts that join get the missing replicas\n{NO_RECORDS_NOTE}"));
    HeldMachines::All.print(output);
    hold.print(output);
    Ok(())
}
