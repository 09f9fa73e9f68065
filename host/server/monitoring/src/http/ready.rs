//! `/readyz`: whether this host should get requests, or with `may_stop` whether a host may stop. Owns its parameters,
//! and the lines of its answer.

use std::{
    fmt::Write as _,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::StatusCode;
use telegraft_config::settings::{format_duration, parse_duration};
use telegraft_directory::{DIRECTORY_GROUP, MAIN_NAME};
use telegraft_raft::NodeId;
use telegraft_server_cluster::{
    machines::Machines,
    stop_check::{self, startup},
};

/// Time limit of `sync`, unless `timeout` sets another.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The parameters of a request.
#[derive(Debug, PartialEq, Eq)]
struct Parameters {
    verbose: bool,
    sync: bool,
    timeout: Duration,
    /// `None` asks about the host as a whole.
    machine: Option<String>,
    may_stop: Option<StopCandidate>,
}

/// The host that `may_stop` asks about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopCandidate {
    AnyHost,
    Host(NodeId),
}

impl StopCandidate {
    fn parse(value: &str) -> Result<Self, String> {
        if value.is_empty() {
            return Ok(Self::AnyHost);
        }
        value
            .parse()
            .map(Self::Host)
            .map_err(|_| format!("`may_stop` takes no value, or a host's id, but not {value:?}"))
    }
}

impl Parameters {
    /// Reads a query. An unknown parameter is an error: a probe with a misspelled `sync` would pass too early.
    fn parse(query: &str) -> Result<Self, String> {
        let mut parameters = Self { verbose: false, sync: false, timeout: SYNC_TIMEOUT, machine: None, may_stop: None };
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let switch = || match &*value {
                "" | "1" | "true" => Ok(true),
                "0" | "false" => Ok(false),
                other => Err(format!("`{name}` takes no value, or true or false, but not {other:?}")),
            };
            match &*name {
                "verbose" => parameters.verbose = switch()?,
                "sync" => parameters.sync = switch()?,
                "timeout" => parameters.timeout = parse_duration(&value)?,
                "machine" => parameters.machine = Some(value.to_string()),
                "may_stop" => parameters.may_stop = Some(StopCandidate::parse(&value)?),
                other => {
                    return Err(format!(
                        "there is no parameter {other:?}: use verbose, sync, timeout, machine and may_stop"
                    ));
                }
            }
        }
        if parameters.may_stop.is_some() && parameters.machine.is_some() {
            return Err("`may_stop` is about all machines: leave out `machine`".to_owned());
        }
        Ok(parameters)
    }
}

/// The status and the text of the answer to a request with this query.
pub async fn answer(machines: &Arc<Machines>, query: &str) -> (StatusCode, String) {
    let parameters = match Parameters::parse(query) {
        Ok(parameters) => parameters,
        Err(why) => return (StatusCode::BAD_REQUEST, format!("{why}\n")),
    };
    if let Some(leaving) = parameters.may_stop {
        return answer_may_stop(machines, leaving).await;
    }
    // First, so that the other checks see the host after it has caught up.
    let synced = if parameters.sync { Some(("sync", sync(machines, &parameters).await.err())) } else { None };
    let mut checks = match &parameters.machine {
        None => machines.checks.of_host(),
        Some(name) => match machines.checks.of_machine(name) {
            Some(checks) => checks,
            None => return (StatusCode::NOT_FOUND, format!("there is no machine {name:?}\n")),
        },
    };
    checks.extend(synced);
    let mut text = String::new();
    if parameters.verbose {
        for (name, why) in &checks {
            let _ = match why {
                None => writeln!(text, "[+]{name} ok"),
                Some(why) => writeln!(text, "[-]{name} failed: {why}"),
            };
        }
    }
    match checks.iter().find_map(|(_, why)| why.as_ref()) {
        None => (StatusCode::OK, text + "ok\n"),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{text}not ready: {why}\n")),
    }
}

/// The answer to `/readyz?may_stop`: a line for each note and each obstacle, with the status 200 only if the host may
/// stop.
async fn answer_may_stop(machines: &Arc<Machines>, leaving: StopCandidate) -> (StatusCode, String) {
    let id = match leaving {
        StopCandidate::AnyHost => None,
        StopCandidate::Host(id) => Some(id),
    };
    let check = match stop_check::check(machines, id).await {
        Ok(check) => check,
        Err(refusal) => return (StatusCode::NOT_FOUND, format!("{}\n", refusal.message)),
    };
    let mut text = String::new();
    for note in &check.notes {
        let _ = writeln!(text, "note: {note}");
    }
    for obstacle in &check.obstacles {
        let _ = writeln!(text, "not yet: {obstacle}");
    }
    if check.may_stop { (StatusCode::OK, text + "ok\n") } else { (StatusCode::SERVICE_UNAVAILABLE, text) }
}

/// Waits until this host has applied all that was committed before, in the directory and in the machine. If no machine
/// is named, also waits until all its other replicas have caught up since its start.
async fn sync(machines: &Machines, parameters: &Parameters) -> Result<(), String> {
    let host = &machines.host;
    let timeout = parameters.timeout.min(host.settings.requests.timeout_max);
    let deadline = Instant::now() + timeout;
    let until_current = async |group, what: &str| {
        let Some(replica) = machines.running.replica(group) else { return Ok(()) };
        // A halted machine applies nothing. It fails another check, unless it waits for an upgrade of the other hosts,
        // which must not wait for it in turn.
        if replica.group.status.halted().is_some() {
            return Ok(());
        }
        replica.until_current(host, deadline).await.map_err(|refusal| {
            let applied = replica.group.applied_index();
            let reason = refusal.cause.reason().unwrap_or_default();
            format!(
                "no majority has confirmed within {} that {what} is up to date here, at index {applied} ({reason})",
                format_duration(timeout)
            )
        })
    };
    machines.directory.check_not_quarantined().map_err(|refusal| refusal.message)?;
    until_current(DIRECTORY_GROUP, "the directory").await?;
    if let Some(machine) = machines.running.by_name(parameters.machine.as_deref().unwrap_or(MAIN_NAME)) {
        until_current(machine.group.id, "the machine").await?;
    }
    if parameters.machine.is_none() {
        startup::until_done(machines, deadline).await?;
    }
    Ok(())
}
