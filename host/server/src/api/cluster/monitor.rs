//! `telegraft.v1.Monitor`: what this host tells `telegraft logs`, `top`, `debug bundle` and the console. Owns which files a
//! bundle gets, and that the settings in it have no secrets.

use std::{
    collections::HashMap,
    fs,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use telegraft_directory::Permission;
use telegraft_proto::v1::{
    Diagnosis, GetActivity, GetDiagnosis, GetEntries, GetLogs, GetReplicas, GetSamples, HostActivity, HostSamples,
    LogEntries, LogLines, MachineActivity, ReplicaList, monitor_server::Monitor,
};
use tonic::{Request, Response, Status};

use super::ClusterService;
use crate::{
    access::who::Who,
    machines::{Machine, Machines, entries},
    refusal::Refusal,
    telemetry::{
        guests,
        histogram::micros,
        http::{metrics, process, ready, samples},
        meters::{Ending, METERS},
        recent::RecentLines,
    },
};

/// Default and maximum number of lines in a reply.
const LINES_DEFAULT: usize = 100;
const LINES_MAX: usize = 1_000;
/// Maximum number of machines in a reply.
const MACHINES_MAX: usize = 1_000;
/// Maximum number of machines that a request may name: a page of a list.
const NAMES_MAX: usize = 100;
/// Files of the system that a bundle gets. None has the environment or the command line, which may have secrets.
const SYSTEM_FILES: [&str; 8] = [
    "/proc/version",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/self/status",
    "/proc/self/limits",
    "/proc/self/io",
];
/// Parts of the names of settings whose texts a bundle does not get.
const SECRET_WORDS: [&str; 5] = ["secret", "password", "token", "key", "credential"];
/// What a bundle has instead.
const REMOVED: &str = "(removed)";

/// The gRPC service `telegraft.v1.Monitor`.
pub struct MonitorService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Tells their status.
    pub cluster: ClusterService,
}

#[tonic::async_trait]
impl Monitor for MonitorService {
    async fn logs(&self, request: Request<GetLogs>) -> Result<Response<LogLines>, Status> {
        Who::of(request.extensions()).permit(
            &self.machines.shared().host,
            Permission::Inspect,
            &request.get_ref().machine,
        )?;
        let GetLogs { machine, cursor, limit } = request.into_inner();
        let limit = match usize::try_from(limit) {
            Ok(0) => LINES_DEFAULT,
            Ok(limit @ ..=LINES_MAX) => limit,
            _ => return Err(Refusal::bad_call(format!("`limit` is {limit}, at most {LINES_MAX} are allowed")).into()),
        };
        let machine = self.machines.named_for_calls(&machine).await?;
        Ok(Response::new(LogLines {
            host_id: machine.host.id(),
            ..guests::lines(machine.group.logger(), cursor, limit)
        }))
    }

    async fn activity(&self, _: Request<GetActivity>) -> Result<Response<HostActivity>, Status> {
        Ok(Response::new(self.aside(activity).await?))
    }

    async fn diagnose(&self, _: Request<GetDiagnosis>) -> Result<Response<Diagnosis>, Status> {
        let (_, ready) = ready::answer(&self.machines, "verbose&sync&timeout=2s").await;
        let mut files = self.aside(files).await?;
        files.insert("ready.txt".to_owned(), ready);
        Ok(Response::new(Diagnosis { host_id: self.machines.shared().host.id(), files }))
    }

    async fn replicas(&self, request: Request<GetReplicas>) -> Result<Response<ReplicaList>, Status> {
        let (who, names) = (Who::of(request.extensions()), &request.get_ref().machines);
        if names.len() > NAMES_MAX {
            let message = format!("`machines` has {} names, at most {NAMES_MAX} are allowed", names.len());
            return Err(Refusal::bad_call(message).into());
        }
        let permitted = names.iter().filter(|name| who.may(&self.cluster.host, Permission::Inspect, name));
        let machines: Vec<_> = permitted.filter_map(|name| self.machines.running_as(name)).collect();
        futures::future::join_all(machines.iter().map(|machine| machine.group.refresh())).await;
        let status = machines.iter().map(|machine| self.cluster.machine_status(machine, None)).collect();
        Ok(Response::new(ReplicaList {
            status: Some(self.cluster.host_status(&who, status)),
            activity: machines.iter().map(|machine| of_machine(machine)).collect(),
        }))
    }

    async fn entries(&self, request: Request<GetEntries>) -> Result<Response<LogEntries>, Status> {
        Who::of(request.extensions()).permit(&self.cluster.host, Permission::Sql, &request.get_ref().machine)?;
        let GetEntries { machine, before, limit } = request.into_inner();
        let named = self.machines.named(&machine).await?;
        let entries = entries::read(named.machine.clone(), before, limit).await?;
        named.check_name()?;
        Ok(Response::new(entries))
    }

    async fn samples(&self, request: Request<GetSamples>) -> Result<Response<HostSamples>, Status> {
        Ok(Response::new(HostSamples { samples: samples::after(request.get_ref().after_us) }))
    }
}

impl MonitorService {
    /// Looks at all machines, on a thread that does not carry Raft's messages.
    async fn aside<T: Send + 'static>(&self, look: fn(&Machines) -> T) -> Result<T, Refusal> {
        let machines = self.machines.clone();
        let seen = tokio::task::spawn_blocking(move || look(&machines)).await;
        seen.map_err(|e| {
            Refusal::defect("monitoring panicked: this is a bug in Telegraft; please report it").caused_by(e)
        })
    }
}

fn activity(machines: &Machines) -> HostActivity {
    let (host, overview) = (&machines.shared().host, machines.overview(MACHINES_MAX));
    HostActivity {
        host_id: host.id(),
        uptime_us: micros(host.started.elapsed()),
        cpu_us: process::cpu_us(),
        resident_bytes: process::resident_bytes().unwrap_or_default(),
        disk_free_bytes: host.space.free_bytes(),
        connections: host.ports.client.open(),
        writes: METERS.writes.time.count(),
        reads: METERS.reads.time.count(),
        failed: [&METERS.writes, &METERS.reads].iter().map(|calls| calls.ended(Ending::Failed).load(Relaxed)).sum(),
        log_syncs: METERS.log_sync.count(),
        log_sync_us: METERS.log_sync.sum_us(),
        machines_running: overview.running,
        machines_leading: overview.leading,
        not_ready: machines.not_ready().unwrap_or_default(),
        machines: overview.shown.iter().map(|machine| of_machine(machine)).collect(),
    }
}

fn of_machine(machine: &Machine) -> MachineActivity {
    let (group, positions) = (&machine.group, &machine.group.positions);
    let (database_bytes, database_bytes_max) = machine.database_usage();
    let module = machine.reader.active().map(|active| format!("{} {}", active.record.name, active.record.version));
    MachineActivity {
        name: machine.host.machine_name(group.id),
        leader_id: group.leader(),
        module: module.unwrap_or_default(),
        entries: positions.entries_applied.load(Relaxed),
        apply_us: positions.apply_us.load(Relaxed),
        reads: positions.reads.load(Relaxed),
        apply_lag: group.apply_lag(),
        database_bytes,
        database_bytes_max,
        failed_check: group.failed_check(&machine.host).map(|(name, _)| name.to_owned()).unwrap_or_default(),
        quiescent: group.is_quiescent(),
    }
}

fn files(machines: &Machines) -> HashMap<String, String> {
    let settings = toml::Value::try_from(&machines.shared().host.settings).and_then(|mut settings| {
        remove_secrets("", &mut settings);
        toml::to_string(&settings)
    });
    let system = SYSTEM_FILES.iter().filter_map(|path| Some(format!("# {path}\n{}\n", fs::read_to_string(path).ok()?)));
    let files = [
        ("metrics.txt", metrics::render(machines)),
        ("settings.toml", settings.unwrap_or_else(|error| format!("# cannot be printed: {error}\n"))),
        ("host.log", RecentLines::text()),
        ("system.txt", system.collect()),
    ];
    files.map(|(name, text)| (name.to_owned(), text)).into()
}

/// Removes the texts of settings that are named like secrets, and the user and the query of URLs.
fn remove_secrets(path: &str, value: &mut toml::Value) {
    match value {
        toml::Value::Table(table) => {
            table.iter_mut().for_each(|(name, value)| remove_secrets(&format!("{path}.{name}"), value));
        }
        toml::Value::Array(list) => list.iter_mut().for_each(|value| remove_secrets(path, value)),
        toml::Value::String(text) if !text.is_empty() && SECRET_WORDS.iter().any(|word| path.contains(word)) => {
            REMOVED.clone_into(text);
        }
        toml::Value::String(text) => {
            if let Some((scheme, rest)) = text.split_once("://") {
                let place = rest.rsplit('@').next().and_then(|rest| rest.split('?').next()).unwrap_or_default();
                *text = format!("{scheme}://{place}");
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_lose_their_secrets() {
        let text =
            "zone = 'a'\nurl = 'http://me:pw@there:1/x?sig=1'\n[tokens]\nlist = ['x']\nmax = 3\n[tls]\nkey = 'k'\n";
        let mut settings = toml::Value::Table(text.parse().unwrap());
        remove_secrets("", &mut settings);
        let expected =
            "zone = 'a'\nurl = 'http://there:1/x'\n[tokens]\nlist = ['(removed)']\nmax = 3\n[tls]\nkey = '(removed)'\n";
        assert_eq!(settings, toml::Value::Table(expected.parse().unwrap()));
    }
}
