//! The queue module: locks with fencing tokens, and jobs for workers. docs/recipes/locks.md explains it.

#![deny(unsafe_code)]

mod jobs;
mod leases;
mod locks;
mod proto;
#[cfg(test)]
mod tests;

use proto::{
    ClaimRequest, Completion, Enqueued, FollowRequest, Grant, HolderReply, HolderRequest, Job, Lease, LockRequest,
    NewJob, QueueService, Ticket, Unlocked, Worker,
};
use telegraft_guest::{Alarm, Command, Failure, Migration, Query, Responder};

/// The queue module.
pub struct Queue;

telegraft_guest::module!(Queue { name: "queue", migrations: MIGRATIONS, services: [QueueService], on_alarm: on_alarm });

const MIGRATIONS: &[Migration] = &[Migration::new(locks::SCHEMA), Migration::new(jobs::SCHEMA)];

/// Each alarm watches one lease. Its name is a table and the id of a row: "tickets/7".
fn on_alarm(cx: &Command<'_>, alarm: Alarm) -> Result<(), Failure> {
    let unknown_alarm = || Failure::internal(format!("the alarm {} belongs to no lease", alarm.name));
    let (table, id) = alarm.name.split_once('/').ok_or_else(unknown_alarm)?;
    match (table, id.parse()) {
        ("tickets", Ok(id)) => locks::check_lease(cx, id),
        ("workers", Ok(id)) => jobs::check_lease(cx, id),
        _ => Err(unknown_alarm()),
    }
}

impl proto::Queue for Queue {
    fn lock(cx: &Command<'_>, request: LockRequest) -> Result<Grant, Failure> {
        locks::lock(cx, request)
    }

    fn granted(cx: &Query<'_>, ticket: Ticket) -> Result<Grant, Failure> {
        locks::granted(cx, &ticket)
    }

    fn keep_alive(cx: &Command<'_>, stream: &mut Responder<Lease>, ticket: Ticket) -> Result<(), Failure> {
        locks::keep_alive(cx, stream, &ticket)
    }

    fn unlock(cx: &Command<'_>, ticket: Ticket) -> Result<Unlocked, Failure> {
        locks::unlock(cx, &ticket)
    }

    fn holder(cx: &Query<'_>, request: HolderRequest) -> Result<HolderReply, Failure> {
        locks::holder(cx, &request.lock)
    }

    fn enqueue(cx: &Command<'_>, job: NewJob) -> Result<Job, Failure> {
        jobs::enqueue(cx, job)
    }

    fn enqueue_many(cx: &Command<'_>, stream: &mut Responder<Enqueued>, job: NewJob) -> Result<(), Failure> {
        jobs::enqueue_many(cx, stream, job)
    }

    fn end_enqueue_many(_: &Command<'_>, stream: &mut Responder<Enqueued>) -> Result<(), Failure> {
        jobs::end_enqueue_many(stream)
    }

    fn claim(cx: &Command<'_>, request: ClaimRequest) -> Result<Job, Failure> {
        jobs::claim(cx, request)
    }

    fn claimed(cx: &Query<'_>, request: Worker) -> Result<Job, Failure> {
        jobs::claimed(cx, &request.worker)
    }

    fn complete(cx: &Command<'_>, request: Completion) -> Result<Job, Failure> {
        jobs::complete(cx, &request)
    }

    fn follow(_: &Query<'_>, stream: &mut Responder<Job>, request: FollowRequest) -> Result<(), Failure> {
        jobs::follow(stream, request);
        Ok(())
    }

    fn poll_follow(cx: &Query<'_>, stream: &mut Responder<Job>) -> Result<(), Failure> {
        jobs::poll_follow(cx, stream)
    }
}
