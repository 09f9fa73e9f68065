//! `telegraft.v1.Monitor`: what this host tells `telegraft logs`, `top`, `dev`, `machine explain`, `debug bundle` and
//! the console.

use telegraft_directory::{Permission, check_machines};
use telegraft_proto::{
    Selector,
    v1::{
        Diagnosis, ExplainEntry, Explanation, GetActivity, GetDiagnosis, GetEntries, GetJournal, GetLogs, GetReplicas,
        GetSamples, HostActivity, HostSamples, JournalItem, JournalPage, LogEntries, LogLines, ReplicaList,
        journal_item::Item, log_line::Source, monitor_server::Monitor,
    },
};
use telegraft_server_access::who::{Scope, Who};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::machines::Machines;
use telegraft_server_data::{entries, explain};
use telegraft_server_monitoring::{bundle, http::ready, overview, samples, status::Report};
use telegraft_server_replica::records::{guests, journal};
use tonic::{Request, Response, Status};

use crate::{request::page_size, service::Service};

/// Default and maximum number of lines in a reply.
const LINES_DEFAULT: usize = 100;
const LINES_MAX: usize = 1_000;
/// Maximum number of machines that a request may name: a page of a list.
const NAMES_MAX: usize = 100;
/// Maximum number of names and prefixes of a journal, with which each item of a page is compared.
const SELECTORS_MAX: usize = 256;

#[tonic::async_trait]
impl Monitor for Service {
    async fn logs(&self, request: Request<GetLogs>) -> Result<Response<LogLines>, Status> {
        let (requester, GetLogs { machine, cursor, limit }) = self.split_request(request);
        requester.permit(Permission::Inspect, &machine)?;
        let limit = page_size(limit, LINES_DEFAULT, LINES_MAX)?;
        let machine = self.machines.resolver.resolve_for_calls(&machine).await?;
        Ok(Response::new(LogLines {
            host_id: machine.host.id(),
            ..guests::lines(machine.group.logger(), cursor, limit)
        }))
    }

    async fn activity(&self, _: Request<GetActivity>) -> Result<Response<HostActivity>, Status> {
        Ok(Response::new(self.inspect_on_blocking_thread(overview::activity).await?))
    }

    async fn diagnose(&self, _: Request<GetDiagnosis>) -> Result<Response<Diagnosis>, Status> {
        let (_, ready) = ready::answer(&self.machines, "verbose&sync&timeout=2s").await;
        let mut files = self.inspect_on_blocking_thread(bundle::bundle_files).await?;
        files.insert("ready.txt".to_owned(), ready);
        Ok(Response::new(Diagnosis { host_id: self.host.id(), files }))
    }

    async fn replicas(&self, request: Request<GetReplicas>) -> Result<Response<ReplicaList>, Status> {
        let who = Who::from_extensions(request.extensions());
        let names = &request.get_ref().machines;
        if names.len() > NAMES_MAX {
            let message = format!("`machines` has {} names, at most {NAMES_MAX} are allowed", names.len());
            return Err(Refusal::bad_call(message).into());
        }
        Ok(Response::new(Report::new(&self.machines).replica_list(&who, request.get_ref()).await?))
    }

    async fn entries(&self, request: Request<GetEntries>) -> Result<Response<LogEntries>, Status> {
        let (requester, GetEntries { machine, before, limit }) = self.split_request(request);
        let named = self.authorize_machine(&requester, Permission::Sql, &machine).await?;
        let limit = page_size(limit, entries::ENTRIES_DEFAULT, entries::ENTRIES_MAX)?;
        let entries = entries::read(named.machine.clone(), before, limit).await?;
        named.check_name()?;
        Ok(Response::new(entries))
    }

    async fn explain(&self, request: Request<ExplainEntry>) -> Result<Response<Explanation>, Status> {
        let (requester, ExplainEntry { machine, index }) = self.split_request(request);
        let named = self.authorize_machine(&requester, Permission::Sql, &machine).await?;
        Ok(Response::new(explain::explain(named, index, requester.timeout).await?))
    }

    async fn journal(&self, request: Request<GetJournal>) -> Result<Response<JournalPage>, Status> {
        let who = Who::from_extensions(request.extensions());
        let GetJournal { cursor, machines, only_errors } = request.get_ref();
        if machines.is_empty() && !who.may_everywhere(&self.host, Permission::Sql) {
            return Err(who.refusal(Permission::Sql, Scope::Cluster).into());
        }
        if machines.len() > SELECTORS_MAX {
            return Err(Refusal::bad_call(format!("`machines` may have at most {SELECTORS_MAX} names")).into());
        }
        machines.iter().try_for_each(|one| check_machines(one)).map_err(Refusal::bad_call)?;
        let mut page = journal::page_after(*cursor, &self.host.directory.current());
        page.items.retain(|JournalItem { machine, item, .. }| {
            let may = |permission| who.may(&self.host, permission, machine);
            // A dropped machine has an empty name here, which a selector must not take for `main`.
            let is_selected = !machine.is_empty() && machines.iter().any(|one| Selector(one).covers(machine));
            if !is_selected && !machines.is_empty() {
                return false;
            }
            let Some(Item::Line(line)) = item else {
                // The messages of failures are a machine's data.
                return may(Permission::Sql);
            };
            if *only_errors && line.level != "error" && line.source() != Source::Call {
                return false;
            }
            may(Permission::Inspect) || may(Permission::Sql)
        });
        Ok(Response::new(JournalPage { host_id: self.host.id(), ..page }))
    }

    async fn samples(&self, request: Request<GetSamples>) -> Result<Response<HostSamples>, Status> {
        Ok(Response::new(HostSamples { samples: samples::after(request.get_ref().after_us) }))
    }
}

impl Service {
    /// Looks at all machines, on a thread that does not carry Raft's messages.
    async fn inspect_on_blocking_thread<T: Send + 'static>(&self, inspect: fn(&Machines) -> T) -> Result<T, Refusal> {
        let machines = self.machines.clone();
        let result = tokio::task::spawn_blocking(move || inspect(&machines)).await;
        result.map_err(|e| Refusal::panicked("monitoring", e))
    }
}
