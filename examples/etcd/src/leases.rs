//! Leases: granting, renewing and ending them.
//!
//! A lease lives until a write ends it, so all clients agree on whether it has ended. Each lease has one alarm. A
//! renewal leaves the alarm alone: an alarm that finds time left sets itself again.

use telegraft_guest::{Command, Failure, Query, params};

use crate::{
    changes::LEASED_ROWS,
    errors,
    proto::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse,
        LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    },
    revisions::Revisions,
    writes::Writer,
};

pub(crate) const ALARM_KIND: &str = "lease";

/// The bounds of a TTL, as in an etcd with its default options. A shorter TTL is raised, and a longer one is refused.
const TTL_SECONDS_MIN: i64 = 2;
const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// Maximum number of keys that the end of a lease deletes in one revision. Further writes delete the rest, because a
/// write that exceeded the limit on SQL steps would leave the lease alive permanently.
const DELETED_KEYS_MAX: u64 = 10_000;

const SECOND_US: u64 = 1_000_000;

telegraft_guest::row! {
    struct LeaseRow {
        ttl_seconds: i64,
        renewed_us: u64,
        /// True while the remaining keys of an ended lease are being deleted.
        has_ended: bool,
    }
}

impl LeaseRow {
    fn load(query: &Query<'_>, id: i64) -> Result<Option<Self>, Failure> {
        query.query_optional("SELECT ttl_seconds, renewed_us, has_ended FROM leases WHERE id = ?1", params![id])
    }

    fn load_living(query: &Query<'_>, id: i64) -> Result<Option<Self>, Failure> {
        Ok(Self::load(query, id)?.filter(|lease| !lease.has_ended))
    }

    /// Nobody can renew a lease during an outage, so the whole TTL begins again when the machine resumes service.
    fn deadline_us(&self, query: &Query<'_>) -> u64 {
        self.renewed_us.max(query.serving_since_us()) + self.ttl_seconds.unsigned_abs() * SECOND_US
    }
}

pub(crate) fn grant(command: &Command<'_>, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Failure> {
    if request.ttl > TTL_SECONDS_MAX {
        return Err(errors::ttl_too_large());
    }
    let id = if request.id == 0 { unused_id(command)? } else { request.id };
    let ttl = request.ttl.max(TTL_SECONDS_MIN);
    let sql = "INSERT INTO leases VALUES (?1, ?2, ?3, FALSE) ON CONFLICT DO NOTHING";
    if command.execute(sql, params![id, ttl, command.now_us()])? == 0 {
        return Err(errors::lease_exists());
    }
    command.set_alarm(&alarm_name(id), command.now_us() + ttl.unsigned_abs() * SECOND_US, &[]);
    Ok(LeaseGrantResponse { header: Revisions::load(command)?.header(), id, ttl })
}

/// A positive id. It is random, so that a client from before a restore does not renew another client's lease.
fn unused_id(command: &Command<'_>) -> Result<i64, Failure> {
    let mut random = command.random();
    loop {
        let id = (random.draw() >> 1) as i64;
        if id != 0 && LeaseRow::load(command, id)?.is_none() {
            return Ok(id);
        }
    }
}

pub(crate) fn renew(command: &Command<'_>, id: i64) -> Result<LeaseKeepAliveResponse, Failure> {
    let sql = "UPDATE leases SET renewed_us = ?1 WHERE id = ?2 AND NOT has_ended RETURNING ttl_seconds";
    let ttl = command.query_value(sql, params![command.now_us(), id])?;
    // An unknown lease is no failure, because that would end the stream for the client's other leases too.
    Ok(LeaseKeepAliveResponse { header: Revisions::load(command)?.header(), id, ttl: ttl.unwrap_or(0) })
}

pub(crate) fn revoke(command: &Command<'_>, id: i64) -> Result<LeaseRevokeResponse, Failure> {
    LeaseRow::load_living(command, id)?.ok_or_else(errors::lease_not_found)?;
    end(command, id)?;
    Ok(LeaseRevokeResponse { header: Revisions::load(command)?.header() })
}

/// Handles the alarm of a lease.
pub(crate) fn end_if_due(command: &Command<'_>, id: i64) -> Result<(), Failure> {
    let Some(lease) = LeaseRow::load(command, id)? else {
        return Ok(());
    };
    let deadline_us = lease.deadline_us(command);
    if lease.has_ended || deadline_us <= command.now_us() {
        return end(command, id);
    }
    command.set_alarm(&alarm_name(id), deadline_us, &[]);
    Ok(())
}

fn end(command: &Command<'_>, id: i64) -> Result<(), Failure> {
    if Writer::begin(command)?.delete_leased_keys(id, DELETED_KEYS_MAX)? == DELETED_KEYS_MAX {
        command.execute("UPDATE leases SET has_ended = TRUE WHERE id = ?1", params![id])?;
        command.set_alarm(&alarm_name(id), command.now_us(), &[]);
    } else {
        command.execute("DELETE FROM leases WHERE id = ?1", params![id])?;
        command.cancel_alarm(&alarm_name(id));
    }
    Ok(())
}

pub(crate) fn time_to_live(
    query: &Query<'_>,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Failure> {
    let header = Revisions::load(query)?.header();
    let mut response = LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() };
    let Some(lease) = LeaseRow::load_living(query, request.id)? else {
        return Ok(response);
    };
    response.ttl = (lease.deadline_us(query).saturating_sub(query.now_us()) / SECOND_US) as i64;
    response.granted_ttl = lease.ttl_seconds;
    if request.keys {
        let rows: Vec<(Vec<u8>,)> =
            query.query_as(&format!("SELECT key FROM {LEASED_ROWS} ORDER BY key"), params![request.id])?;
        response.keys = rows.into_iter().map(|row| row.0).collect();
    }
    Ok(response)
}

pub(crate) fn list(query: &Query<'_>) -> Result<LeaseLeasesResponse, Failure> {
    let rows: Vec<(i64,)> = query.query_as("SELECT id FROM leases WHERE NOT has_ended ORDER BY id", params![])?;
    let leases = rows.into_iter().map(|row| LeaseStatus { id: row.0 }).collect();
    Ok(LeaseLeasesResponse { header: Revisions::load(query)?.header(), leases })
}

fn alarm_name(id: i64) -> String {
    format!("{ALARM_KIND}/{id}")
}
