//! `telegraft cluster config`: shows and changes the keys of the configuration that the cluster stores.

use std::{fmt::Write as _, time::Duration};

use clap::Args;
use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Connection, failure::Failure, operation::Operation, output::Output, safe_text::one_line,
    streams::stderr_line,
};
use telegraft_config::settings::storable_keys;
use telegraft_directory::BACKUP_FOLDER_KEY;
use telegraft_proto::v1::{
    ChangeClusterConfiguration, ClusterConfiguration, ConfigurationValue, GetClusterConfiguration,
    StoredConfigurationKey, configuration_client::ConfigurationClient,
};
use tonic::Code;

/// Default deadline of a change, which may try a bucket.
const TIMEOUT: Duration = Duration::from_secs(30);

/// `telegraft cluster config`
#[derive(Args, Debug)]
pub struct ConfigArgs {
    /// Keys to store, all or none; without any, the stored keys are shown
    #[arg(value_name = "KEY=VALUE", value_parser = parse_assignment)]
    set: Vec<ConfigurationValue>,
    /// Give a key its default again; may be repeated
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
}

/// The text below the command's options, with the keys that can be stored.
pub fn after_help() -> String {
    let mut text = "\
Examples:
  telegraft cluster config                                           shows the stored keys
  telegraft cluster config backups.folder=s3://acme/prod backups.kept=30
  telegraft cluster config --unset heal.after

A change needs no restart. A host's own file, variables and flags win over the stored value.

Keys (`telegraft serve --help` describes them):"
        .to_owned();
    for key in storable_keys() {
        let _ = write!(text, "\n  {}={}", key.path, key.shape);
    }
    text
}

fn parse_assignment(text: &str) -> Result<ConfigurationValue, String> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE, without spaces around the =")?;
    Ok(ConfigurationValue { key: key.trim().to_owned(), value: value.to_owned() })
}

/// Makes the change, if there is one, and prints the stored keys.
pub async fn run(connection: &Connection, args: &ConfigArgs, output: Output) -> Result<(), Failure> {
    let mut client = ConfigurationClient::new(connection.channel.clone());
    let stored = if args.set.is_empty() && args.unset.is_empty() {
        let reply = client.get(connection.request(GetClusterConfiguration {})).await;
        reply
            .map(tonic::Response::into_inner)
            .map_err(|status| Failure::from_read_status("reading the cluster's configuration", &status))
    } else {
        let change = ChangeClusterConfiguration { set: args.set.clone(), unset: args.unset.clone() };
        let call = client.change(connection.request_within(change, TIMEOUT));
        Operation::repeatable("changing the cluster's configuration").run(call).await
    };
    print(&stored.map_err(explain_older_host)?, output)
}

fn explain_older_host(failure: Failure) -> Failure {
    if failure.has_code(Code::Unimplemented) {
        Failure::refused("this host's version stores no configuration in the cluster: upgrade all hosts first")
    } else {
        failure
    }
}

fn print(stored: &ClusterConfiguration, output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&to_json(stored));
    }
    if stored.keys.is_empty() {
        output.line("the cluster stores no keys; `telegraft cluster config --help` lists those that it can");
    } else {
        let mut table = output.table(&["key", "value", "not used by"]);
        for key in &stored.keys {
            let value = if key.value.is_empty() { "\"\"" } else { key.value.as_str() };
            let exceptions = describe_exceptions(key, stored.is_backup_folder_held);
            table.add_row([Cell::new(one_line(&key.key)), Cell::new(one_line(value)), output.bad(exceptions)]);
        }
        output.print_table(&table);
    }
    if !stored.pending_hosts.is_empty() {
        stderr_line(format_args!(
            "warning: pending on {}: a host that is down or behind uses the earlier values until it has caught up",
            name_hosts(&stored.pending_hosts)
        ));
    }
    Ok(())
}

fn to_json(stored: &ClusterConfiguration) -> Value {
    let key_json = |key: &StoredConfigurationKey| {
        json!({
            "key": key.key, "value": key.value, "overriding_hosts": key.overriding_hosts,
            "failing_hosts": key.failing_hosts,
        })
    };
    json!({
        "keys": stored.keys.iter().map(key_json).collect::<Vec<_>>(), "pending_hosts": stored.pending_hosts,
        "backup_folder_held": stored.is_backup_folder_held,
    })
}

/// The hosts that do not use a stored value, and why. Empty if all use it.
fn describe_exceptions(key: &StoredConfigurationKey, is_backup_folder_held: bool) -> String {
    let mut exceptions = Vec::new();
    if is_backup_folder_held && key.key == BACKUP_FOLDER_KEY {
        exceptions.push("this copy, until main is released".to_owned());
    }
    if !key.overriding_hosts.is_empty() {
        exceptions.push(format!("{} (own value)", name_hosts(&key.overriding_hosts)));
    }
    if !key.failing_hosts.is_empty() {
        exceptions.push(format!("{} (unusable: see `telegraft status`)", name_hosts(&key.failing_hosts)));
    }
    exceptions.join("; ")
}

/// `host 1`, or `hosts 1, 2`.
pub fn name_hosts(ids: &[u64]) -> String {
    let numbers: Vec<String> = ids.iter().map(u64::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "host" } else { "hosts" }, numbers.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_equals_sign_separates_key_and_value() {
        let parsed = parse_assignment("access.issuers=[{ name = 'a' }]").unwrap();
        assert_eq!([parsed.key, parsed.value], ["access.issuers", "[{ name = 'a' }]"]);
        assert!(parse_assignment("heal.after").unwrap_err().contains("KEY=VALUE"));
    }
}
