//! `/readyz`: whether this host should get requests. Owns its parameters, and the lines of its answer.

use std::{
    fmt::Write as _,
    time::{Duration, Instant},
};

use axum::http::StatusCode;
use telegraft_config::settings::{format_duration, parse_duration};
use telegraft_directory::{DIRECTORY_GROUP, MAIN_NAME};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_replica::group::checks::Check;

/// Time limit of `sync`, unless `timeout` sets another.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The parameters of a request.
#[derive(Debug, PartialEq, Eq)]
struct Asked {
    verbose: bool,
    sync: bool,
    timeout: Duration,
    machine: String,
}

impl Asked {
    /// Reads a query. An unknown parameter is an error: a probe with a misspelled `sync` would pass too early.
    fn of(query: &str) -> Result<Self, String> {
        let mut asked = Self { verbose: false, sync: false, timeout: SYNC_TIMEOUT, machine: MAIN_NAME.to_owned() };
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let switch = || match &*value {
                "" | "1" | "true" => Ok(true),
                "0" | "false" => Ok(false),
                other => Err(format!("`{name}` takes no value, or true or false, but not {other:?}")),
            };
            match &*name {
                "verbose" => asked.verbose = switch()?,
                "sync" => asked.sync = switch()?,
                "timeout" => asked.timeout = parse_duration(&value)?,
                "machine" => asked.machine = value.to_string(),
                other => {
                    return Err(format!("there is no parameter {other:?}: use verbose, sync, timeout and machine"));
                }
            }
        }
        Ok(asked)
    }
}

/// The status and the text of the answer to a request with this query.
pub async fn answer(machines: &Machines, query: &str) -> (StatusCode, String) {
    let asked = match Asked::of(query) {
        Ok(asked) => asked,
        Err(why) => return (StatusCode::BAD_REQUEST, format!("{why}\n")),
    };
    // First, so that the other checks see the host after it has caught up.
    let synced = if asked.sync { Some(("sync", sync(machines, &asked).await.err())) } else { None };
    let Some(of_machine) = machines.checks(&asked.machine) else {
        return (StatusCode::NOT_FOUND, format!("there is no machine {:?}\n", asked.machine));
    };
    let stopping = machines.shared().host.leading.is_stopping().then(|| "this host is stopping".to_owned());
    let checks: Vec<Check> = [("host", stopping)].into_iter().chain(of_machine).chain(synced).collect();
    let mut text = String::new();
    for (name, why) in checks.iter().filter(|_| asked.verbose) {
        let _ = match why {
            None => writeln!(text, "[+]{name} ok"),
            Some(why) => writeln!(text, "[-]{name} failed: {why}"),
        };
    }
    match checks.iter().find_map(|(_, why)| why.as_ref()) {
        None => (StatusCode::OK, text + "ok\n"),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{text}not ready: {why}\n")),
    }
}

/// Waits until this host has applied all that was committed before, in the directory and in the machine.
async fn sync(machines: &Machines, asked: &Asked) -> Result<(), String> {
    let host = &machines.shared().host;
    let timeout = asked.timeout.min(host.settings.requests.timeout_max);
    let deadline = Instant::now() + timeout;
    let until_current = async |group, what: &str| {
        let Some(replica) = machines.replica(group) else { return Ok(()) };
        // A halted machine applies nothing. It fails another check, unless it waits for an upgrade of the other hosts, which
        // must not wait for it in turn.
        if replica.group.status.halted().is_some() {
            return Ok(());
        }
        replica.until_current(host, deadline).await.map_err(|refusal| {
            let (applied, reason) = (replica.group.applied_index(), refusal.cause.reason().unwrap_or_default());
            format!(
                "no majority has confirmed within {} that {what} is up to date here, at index {applied} ({reason})",
                format_duration(timeout)
            )
        })
    };
    machines.check_directory().map_err(|refusal| refusal.message)?;
    until_current(DIRECTORY_GROUP, "the directory").await?;
    match machines.running_as(&asked.machine) {
        Some(machine) => until_current(machine.group.id, "the machine").await,
        None => Ok(()),
    }
}
