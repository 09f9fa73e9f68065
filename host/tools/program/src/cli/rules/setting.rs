//! `telegraft setting`: the settings that modules read (docs/operating/machine-settings.md).

use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::Output,
};
use telegraft_proto::v1::{
    AwaitSettings, ChangePrefixSettings, ChangeSettings, ChangedPrefixSettings, GetPrefixSettings, GetSettings,
    Setting, SettingList,
};
use tonic::Code;

use super::connect;
use crate::cli::{
    many::{self, MachineReport, Selection},
    sql::printable,
};

/// Number of machines that are waited for at once.
const AT_ONCE: usize = 32;
/// Default time limit for each of them. It is long, because the machines of a large prefix get a change one after the
/// other.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// `telegraft setting`
#[derive(Subcommand, Debug)]
pub enum SettingCommand {
    /// Set values for a machine, or for all with a prefix; each machine gets them at one log index
    #[command(after_help = "\
Examples:
  telegraft setting set currency=EUR hold_seconds=120 --machine 'venue/*'
  telegraft setting set currency=CHF --machine venue/basel

A machine's own value wins, then that of the longest prefix. Values are in logs and backups: use `telegraft secret` for keys.")]
    Set {
        /// The settings
        #[arg(value_name = "NAME=VALUE", required = true, value_parser = setting)]
        settings: Vec<Setting>,
    },
    /// Remove values of a machine, or of a prefix
    Unset {
        /// The settings' names
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
    /// List the settings that a machine's module sees, or that a prefix gives
    List,
}

/// Parses `NAME=VALUE`.
pub fn setting(text: &str) -> Result<Setting, String> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
    Ok(Setting { name: name.to_owned(), value: value.to_owned(), source: String::new() })
}

/// Runs a `setting` command.
pub async fn run(target: &Target, command: &SettingCommand, output: Output) -> Result<(), Failure> {
    let (machines, connection) = connect(target).await?;
    let is_prefix = many::is_prefix(&machines);
    let mut client = connection.settings();
    let (set, unset) = match command {
        SettingCommand::Set { settings } => (settings.clone(), Vec::new()),
        SettingCommand::Unset { names } => (Vec::new(), names.clone()),
        SettingCommand::List => {
            let listed = if is_prefix {
                client.get_of_prefix(connection.request(GetPrefixSettings { machines })).await
            } else {
                client.get(connection.request(GetSettings { machine: machines })).await
            };
            let SettingList { settings, index } =
                listed.map_err(|status| Failure::from_read_status("getting the settings", &status))?.into_inner();
            return print(&settings, if is_prefix { json!({}) } else { json!({ "index": index }) }, output);
        }
    };
    let operation = Operation::repeatable("changing the settings");
    if is_prefix {
        let request = connection.request(ChangePrefixSettings { machines: machines.clone(), set, unset });
        let ChangedPrefixSettings { settings, machines: names, version } =
            operation.run(client.change_of_prefix(request)).await?;
        return wait_until_applied(Selection::from_names(connection, &machines, names), &settings, version, output)
            .await;
    }
    let request = connection.request(ChangeSettings { machine: machines.clone(), set, unset });
    let SettingList { settings, index } = operation.run(client.change(request)).await?;
    if !output.json {
        output.line(&format!("the settings of {machines} from index {index} on"));
    }
    print(&settings, json!({ "index": index }), output)
}

/// Waits until machines have taken a change of their prefix, after which it has these `settings`, and reports that.
async fn wait_until_applied(
    selection: Selection,
    settings: &[Setting],
    version: u64,
    output: Output,
) -> Result<(), Failure> {
    let wait = async |connection: Connection| {
        let request =
            connection.request_within(AwaitSettings { machine: connection.machine.clone(), version }, WAIT_TIMEOUT);
        match connection.settings().wait(request).await {
            Ok(_) => Ok(MachineReport::new("has the change", json!({ "gone": false }))),
            Err(status) if status.code() == Code::NotFound => {
                Ok(MachineReport::new("was dropped or renamed", json!({ "gone": true })))
            }
            Err(status) => Err(Failure::from_read_status("waiting for the change", &status)),
        }
    };
    let selection = selection.at_once(AT_ONCE);
    let outcomes = selection.run_each("changing the settings", wait).await;
    if !output.json {
        output.line(&format!("the settings of {}, also for its future machines", selection.selector));
        print(settings, Value::Null, output)?;
    }
    outcomes.report_with(json!({ "settings": as_json(settings) }), output).map_err(|failure| {
        failure.with_note("the prefix has the change, and these machines take it as soon as they can. Run the command again to wait for that")
    })
}

fn as_json(settings: &[Setting]) -> Value {
    let object = |Setting { name, value, source }: &Setting| json!({ "name": name, "value": value, "source": source });
    settings.iter().map(object).collect()
}

/// Prints settings. With `--json`, they are added to `object`.
fn print(settings: &[Setting], mut object: Value, output: Output) -> Result<(), Failure> {
    if output.json {
        object["settings"] = as_json(settings);
        return output.json(&object);
    }
    if settings.is_empty() {
        output.line("there are no settings");
        return Ok(());
    }
    let mut table = output.table(&["setting", "value", "source"]);
    for Setting { name, value, source } in settings {
        table.add_row([name, &printable(value), source]);
    }
    output.print_table(&table);
    Ok(())
}
