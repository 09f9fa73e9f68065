//! Jobs. Free jobs and idle workers each stand in a line, and a write that adds to one line serves the other.

use telegraft_guest::{Code, Command, Failure, Query, Responder, Status, params};

use crate::{
    leases,
    proto::{ClaimRequest, Completion, Enqueued, FollowRequest, Job, NewJob, QueueFull, QueueService, Worker},
};

/// How many jobs may be uncompleted, unless the setting `jobs_max` says otherwise.
const DEFAULT_JOBS_MAX: u32 = 10_000;

/// One poll of `Follow` stops at either bound, so that it stays within the limits of a read.
const POLL_JOBS_MAX: usize = 100;
const POLL_BYTES_MAX: usize = 256 << 10;

pub const SCHEMA: &[&str] = &[
    // A job is free while no worker has it and it is not completed.
    "CREATE TABLE jobs (
        id INTEGER PRIMARY KEY,
        is_free INTEGER NOT NULL,
        completion INTEGER UNIQUE,
        payload BLOB NOT NULL
    ) STRICT",
    "CREATE INDEX free_jobs ON jobs (id) WHERE is_free",
    // `job` is NULL while the worker waits.
    "CREATE TABLE workers (
        id INTEGER PRIMARY KEY,
        name TEXT NOT NULL UNIQUE,
        lease_ms INTEGER NOT NULL,
        renewed_us INTEGER NOT NULL,
        job INTEGER UNIQUE
    ) STRICT",
];

pub fn enqueue(cx: &Command<'_>, job: NewJob) -> Result<Job, Failure> {
    require_room(cx)?;
    let (id,) =
        cx.query_one("INSERT INTO jobs (is_free, payload) VALUES (1, ?1) RETURNING id", params![job.payload])?;
    assign_job(cx)?;
    Ok(Job { id, payload: job.payload, completion: 0 })
}

/// Adds one job of a stream. The stream's cursor counts them.
pub fn enqueue_many(cx: &Command<'_>, stream: &mut Responder<Enqueued>, job: NewJob) -> Result<(), Failure> {
    enqueue(cx, job)?;
    let Enqueued { jobs } = stream.cursor()?;
    stream.set_cursor(&Enqueued { jobs: jobs + 1 });
    Ok(())
}

pub fn end_enqueue_many(stream: &mut Responder<Enqueued>) -> Result<(), Failure> {
    let enqueued = stream.cursor()?;
    stream.send(&enqueued);
    Ok(())
}

/// Puts the worker in line, or renews its place there. `claimed` then answers the caller.
pub fn claim(cx: &Command<'_>, request: ClaimRequest) -> Result<Job, Failure> {
    let ClaimRequest { worker, lease_ms } = request;
    leases::check_name("worker", &worker)?;
    leases::check_length(lease_ms)?;
    // A worker that has a job gets no more time, or one that keeps crashing and claiming would keep its job forever.
    let waiting_id = cx.query_value(
        "INSERT INTO workers (name, lease_ms, renewed_us) VALUES (?1, ?2, ?3)
         ON CONFLICT (name) DO UPDATE SET lease_ms = ?2, renewed_us = ?3 WHERE job IS NULL RETURNING id",
        params![worker, lease_ms, cx.now_us()],
    )?;
    if let Some(id) = waiting_id {
        cx.set_alarm(&alarm_name(id), leases::end_us(cx, cx.now_us(), lease_ms), &[]);
        assign_job(cx)?;
    }
    cx.answer_with(QueueService::CLAIMED, &Worker { worker })
}

/// Reads only the worker's own row while it waits, so a job for another worker does not run it again.
pub fn claimed(cx: &Query<'_>, worker: &str) -> Result<Job, Failure> {
    match cx.query_value("SELECT job FROM workers WHERE name = ?1", params![worker])? {
        Some(Some(id)) => {
            let (payload,) = cx.query_one("SELECT payload FROM jobs WHERE id = ?1", params![id])?;
            Ok(Job { id, payload, completion: 0 })
        }
        Some(None) => cx.wait(),
        None => Err(Failure::not_found("the worker neither has a job nor waits for one: its lease may have ended")),
    }
}

pub fn complete(cx: &Command<'_>, request: &Completion) -> Result<Job, Failure> {
    let worker = cx.query_optional::<(u64, Option<u64>)>(
        "DELETE FROM workers WHERE name = ?1 RETURNING id, job",
        params![request.worker],
    )?;
    match worker {
        Some((worker_id, job)) if job == Some(request.id) => cx.cancel_alarm(&alarm_name(worker_id)),
        // The failure also undoes the DELETE.
        _ => return Err(Failure::failed_precondition("the worker does not have this job: its lease may have ended")),
    }
    let completion = count_completed(cx)? + 1;
    let (payload,) = cx.query_one(
        "UPDATE jobs SET completion = ?2 WHERE id = ?1 RETURNING payload",
        params![request.id, completion],
    )?;
    Ok(Job { id: request.id, payload, completion })
}

/// The request says where the stream stands, so it is also the first cursor.
pub fn follow(stream: &mut Responder<Job>, request: FollowRequest) {
    stream.set_cursor(&request);
    stream.poll();
}

/// Sends the next completed jobs. The host polls again at once if the cursor has moved, and otherwise after a change.
pub fn poll_follow(cx: &Query<'_>, stream: &mut Responder<Job>) -> Result<(), Failure> {
    let mut cursor: FollowRequest = stream.cursor()?;
    let mut sent_bytes = 0;
    for _ in 0..POLL_JOBS_MAX {
        let completion = cursor.after_completion.saturating_add(1);
        let job = cx.query_optional::<(u64, Vec<u8>)>(
            "SELECT id, payload FROM jobs WHERE completion = ?1",
            params![completion],
        )?;
        let Some((id, payload)) = job else { break };
        sent_bytes += payload.len();
        stream.send(&Job { id, payload, completion });
        cursor.after_completion = completion;
        if sent_bytes >= POLL_BYTES_MAX {
            break;
        }
    }
    stream.set_cursor(&cursor);
    Ok(())
}

/// Runs when a worker's alarm fires. A new job or an outage may have moved the end of the lease since it was set.
pub fn check_lease(cx: &Command<'_>, id: u64) -> Result<(), Failure> {
    let (renewed_us, lease_ms) = cx.query_one("SELECT renewed_us, lease_ms FROM workers WHERE id = ?1", params![id])?;
    let end_us = leases::end_us(cx, renewed_us, lease_ms);
    if cx.now_us() < end_us {
        cx.set_alarm(&alarm_name(id), end_us, &[]);
        return Ok(());
    }
    cx.execute("UPDATE jobs SET is_free = 1 WHERE id = (SELECT job FROM workers WHERE id = ?1)", params![id])?;
    cx.execute("DELETE FROM workers WHERE id = ?1", params![id])?;
    assign_job(cx)
}

/// Gives the oldest free job to the worker that has waited longest. This change wakes that worker's `claimed`.
///
/// One of the two lines is empty before each write, and a write adds at most one to it. So one pair is enough.
fn assign_job(cx: &Command<'_>) -> Result<(), Failure> {
    let free_job = cx.query_value::<u64>("SELECT id FROM jobs WHERE is_free ORDER BY id", params![])?;
    let Some(job) = free_job else { return Ok(()) };
    let idle_worker = cx.query_value::<u64>("SELECT id FROM workers WHERE job IS NULL ORDER BY id", params![])?;
    let Some(worker) = idle_worker else { return Ok(()) };
    cx.execute("UPDATE jobs SET is_free = 0 WHERE id = ?1", params![job])?;
    cx.execute("UPDATE workers SET job = ?2, renewed_us = ?3 WHERE id = ?1", params![worker, job, cx.now_us()])?;
    Ok(())
}

/// Fails with UNAVAILABLE if the queue is full, which tells a client to try again later.
fn require_room(cx: &Query<'_>) -> Result<(), Failure> {
    let jobs_max = match cx.setting("jobs_max") {
        Some(text) => text.parse().map_err(|_| Failure::failed_precondition("the setting jobs_max is not a number"))?,
        None => DEFAULT_JOBS_MAX,
    };
    if count_enqueued(cx)? - count_completed(cx)? < u64::from(jobs_max) {
        return Ok(());
    }
    let status = Status::new(Code::Unavailable, "the queue is full")
        .with_detail("type.googleapis.com/queue.v1.QueueFull", &QueueFull { jobs_max });
    Err(cx.failure(status))
}

/// Ids count from 1 without gaps, so the highest one is the count. `count(*)` would visit every row.
fn count_enqueued(cx: &Query<'_>) -> Result<u64, Failure> {
    let (count,) = cx.query_one("SELECT coalesce(max(id), 0) FROM jobs", params![])?;
    Ok(count)
}

fn count_completed(cx: &Query<'_>) -> Result<u64, Failure> {
    let (count,) = cx.query_one("SELECT coalesce(max(completion), 0) FROM jobs", params![])?;
    Ok(count)
}

fn alarm_name(id: u64) -> String {
    format!("workers/{id}")
}
