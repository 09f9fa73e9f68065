//! Locks. Each owner draws a ticket, and the oldest ticket of a lock holds it.

use telegraft_guest::{Command, Failure, Query, Responder, params};

use crate::{
    leases,
    proto::{Grant, HolderReply, Lease, LockRequest, QueueService, Ticket, Unlocked},
};

pub const SCHEMA: &[&str] = &[
    // `generation` and `granted_index` are the fencing token. They are NULL while the owner waits.
    "CREATE TABLE tickets (
        id INTEGER PRIMARY KEY,
        lock TEXT NOT NULL,
        owner TEXT NOT NULL,
        lease_ms INTEGER NOT NULL,
        renewed_us INTEGER NOT NULL,
        generation INTEGER,
        granted_index INTEGER,
        UNIQUE (owner, lock)
    ) STRICT",
    "CREATE INDEX tickets_by_lock ON tickets (lock, id)",
];

/// Draws a ticket, or renews the one that the owner has. `granted` then answers the caller.
pub fn lock(cx: &Command<'_>, request: LockRequest) -> Result<Grant, Failure> {
    let LockRequest { lock, owner, lease_ms } = request;
    leases::check_name("lock", &lock)?;
    leases::check_name("owner", &owner)?;
    leases::check_length(lease_ms)?;
    let (id,) = cx.query_one(
        "INSERT INTO tickets (lock, owner, lease_ms, renewed_us) VALUES (?1, ?2, ?3, ?4)
         ON CONFLICT (owner, lock) DO UPDATE SET lease_ms = ?3, renewed_us = ?4 RETURNING id",
        params![lock, owner, lease_ms, cx.now_us()],
    )?;
    cx.set_alarm(&alarm_name(id), leases::end_us(cx, cx.now_us(), lease_ms), &[]);
    grant_to_oldest(cx, &lock)?;
    cx.answer_with(QueueService::GRANTED, &Ticket { lock, owner })
}

/// The host reruns this only for rows that match the first condition. That is the owner, so a grant wakes no other.
pub fn granted(cx: &Query<'_>, ticket: &Ticket) -> Result<Grant, Failure> {
    let token = cx.query_optional(
        "SELECT generation, granted_index FROM tickets WHERE owner = ?1 AND lock = ?2",
        params![ticket.owner, ticket.lock],
    )?;
    match token {
        Some((Some(generation), Some(index))) => Ok(Grant { generation, index }),
        Some(_) => cx.wait(),
        None => Err(no_ticket()),
    }
}

/// Renews a lease. Its alarm stays where it is, and `check_lease` moves it when it fires.
pub fn keep_alive(cx: &Command<'_>, stream: &mut Responder<Lease>, ticket: &Ticket) -> Result<(), Failure> {
    let lease_ms = cx.query_value(
        "UPDATE tickets SET renewed_us = ?3 WHERE owner = ?1 AND lock = ?2 RETURNING lease_ms",
        params![ticket.owner, ticket.lock, cx.now_us()],
    )?;
    stream.send(&Lease { remaining_ms: lease_ms.ok_or_else(no_ticket)? });
    Ok(())
}

/// Succeeds without a ticket too, so that a client may repeat the call.
pub fn unlock(cx: &Command<'_>, ticket: &Ticket) -> Result<Unlocked, Failure> {
    let id =
        cx.query_value("SELECT id FROM tickets WHERE owner = ?1 AND lock = ?2", params![ticket.owner, ticket.lock])?;
    if let Some(id) = id {
        remove_ticket(cx, id)?;
    }
    Ok(Unlocked {})
}

pub fn holder(cx: &Query<'_>, lock: &str) -> Result<HolderReply, Failure> {
    let oldest = cx.query_optional(
        "SELECT owner, generation, granted_index, renewed_us, lease_ms FROM tickets WHERE lock = ?1 ORDER BY id",
        params![lock],
    )?;
    let Some((owner, generation, index, renewed_us, lease_ms)) = oldest else { return Ok(HolderReply::default()) };
    let (waiting,) = cx.query_one("SELECT count(*) - 1 FROM tickets WHERE lock = ?1", params![lock])?;
    let remaining_us = leases::end_us(cx, renewed_us, lease_ms).saturating_sub(cx.now_us());
    let remaining_ms = u32::try_from(remaining_us / 1_000).unwrap_or(lease_ms);
    Ok(HolderReply { owner, grant: Some(Grant { generation, index }), remaining_ms, waiting })
}

/// Runs when a ticket's alarm fires. A renewal or an outage may have moved the end of the lease since it was set.
pub fn check_lease(cx: &Command<'_>, id: u64) -> Result<(), Failure> {
    let (renewed_us, lease_ms) = cx.query_one("SELECT renewed_us, lease_ms FROM tickets WHERE id = ?1", params![id])?;
    let end_us = leases::end_us(cx, renewed_us, lease_ms);
    if cx.now_us() < end_us {
        cx.set_alarm(&alarm_name(id), end_us, &[]);
        return Ok(());
    }
    remove_ticket(cx, id)
}

fn remove_ticket(cx: &Command<'_>, id: u64) -> Result<(), Failure> {
    let (lock,) = cx.query_one::<(String,)>("DELETE FROM tickets WHERE id = ?1 RETURNING lock", params![id])?;
    cx.cancel_alarm(&alarm_name(id));
    grant_to_oldest(cx, &lock)
}

/// Gives the oldest ticket of a lock its fencing token, unless it has one. This change wakes the owner's `granted`.
fn grant_to_oldest(cx: &Command<'_>, lock: &str) -> Result<(), Failure> {
    cx.execute(
        "UPDATE tickets SET generation = ?2, granted_index = ?3
         WHERE id = (SELECT min(id) FROM tickets WHERE lock = ?1) AND granted_index IS NULL",
        params![lock, cx.generation(), cx.index()],
    )?;
    Ok(())
}

fn alarm_name(id: u64) -> String {
    format!("tickets/{id}")
}

fn no_ticket() -> Failure {
    Failure::not_found("the owner neither has this lock nor waits for it: its lease may have ended")
}
