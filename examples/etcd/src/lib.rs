//! The etcd module: the keys, watches and leases of etcd's v3 protocol, for etcd's own clients.
//!
//! One table has every change of every key. A range reads the changes that were in effect at a revision, and a watch
//! reads those after its cursor. The module has no code for replication, connections or waking watchers: the host
//! runs a stream's poll again when the table changes.
//!
//! This file only maps the methods to the files that implement them. README.md says what the module leaves out.

#![deny(unsafe_code)]

mod changes;
mod compaction;
mod errors;
mod key_range;
mod leases;
mod membership;
pub mod proto;
mod ranges;
mod revisions;
mod schema;
mod transactions;
mod watches;
mod writes;

use telegraft_guest::{Alarm, Command, Failure, Query, Responder};

use crate::{proto::*, revisions::Revisions, writes::Writer};

/// The etcd module.
pub struct EtcdModule;

telegraft_guest::module!(EtcdModule {
    name: "etcd",
    version: "0.1.0",
    migrations: schema::MIGRATIONS,
    services: [KvService, WatchService, LeaseService, ClusterService, MaintenanceService],
    on_alarm: on_alarm,
});

/// An alarm's name is its kind, a slash, and a lease's id or a revision.
fn on_alarm(command: &Command<'_>, alarm: Alarm) -> Result<(), Failure> {
    let parts = alarm.name.split_once('/');
    match parts.map(|(kind, number)| (kind, number.parse())) {
        Some((leases::ALARM_KIND, Ok(id))) => leases::end_if_due(command, id),
        Some((compaction::ALARM_KIND, Ok(revision))) => compaction::prune(command, revision),
        // Another module that was active on this machine may have left an alarm.
        _ => Ok(()),
    }
}

impl Kv for EtcdModule {
    fn range(query: &Query<'_>, request: RangeRequest) -> Result<RangeResponse, Failure> {
        ranges::validate(&request)?;
        ranges::read(query, Revisions::load(query)?, &request)
    }

    fn put(command: &Command<'_>, request: PutRequest) -> Result<PutResponse, Failure> {
        writes::validate_put(&request)?;
        Writer::begin(command)?.put(&request)
    }

    fn delete_range(command: &Command<'_>, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Failure> {
        errors::require_key(&request.key)?;
        Writer::begin(command)?.delete_range(&request)
    }

    fn txn(command: &Command<'_>, request: TxnRequest) -> Result<TxnResponse, Failure> {
        transactions::run(command, request)
    }

    fn compact(command: &Command<'_>, request: CompactionRequest) -> Result<CompactionResponse, Failure> {
        compaction::compact(command, request.revision)
    }
}

impl Watch for EtcdModule {
    fn watch(query: &Query<'_>, stream: &mut Responder<WatchResponse>, request: WatchRequest) -> Result<(), Failure> {
        watches::handle_request(query, stream, request)
    }

    fn poll_watch(query: &Query<'_>, stream: &mut Responder<WatchResponse>) -> Result<(), Failure> {
        watches::poll(query, stream)
    }
}

impl Lease for EtcdModule {
    fn lease_grant(command: &Command<'_>, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Failure> {
        leases::grant(command, request)
    }

    fn lease_revoke(command: &Command<'_>, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse, Failure> {
        leases::revoke(command, request.id)
    }

    fn lease_keep_alive(
        command: &Command<'_>,
        stream: &mut Responder<LeaseKeepAliveResponse>,
        request: LeaseKeepAliveRequest,
    ) -> Result<(), Failure> {
        stream.send(&leases::renew(command, request.id)?);
        Ok(())
    }

    fn lease_time_to_live(
        query: &Query<'_>,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Failure> {
        leases::time_to_live(query, request)
    }

    fn lease_leases(query: &Query<'_>, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Failure> {
        leases::list(query)
    }
}

impl Cluster for EtcdModule {
    fn member_list(query: &Query<'_>, _: MemberListRequest) -> Result<MemberListResponse, Failure> {
        membership::members(query)
    }
}

impl Maintenance for EtcdModule {
    fn status(query: &Query<'_>, _: StatusRequest) -> Result<StatusResponse, Failure> {
        membership::status(query)
    }

    fn alarm(query: &Query<'_>, request: AlarmRequest) -> Result<AlarmResponse, Failure> {
        membership::alarms(query, request)
    }
}
