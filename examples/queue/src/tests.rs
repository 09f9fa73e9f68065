//! Native tests of locks and jobs.

use std::time::Duration;

use telegraft_guest::{Code, FailureCode, StartedCall, TestMachine};

use crate::{
    Queue,
    proto::{
        ClaimRequest, Completion, Enqueued, FollowRequest, Grant, HolderReply, HolderRequest, Job, Lease, LockRequest,
        NewJob, QueueFull, QueueService, Ticket, Unlocked,
    },
};

type Machine = TestMachine<Queue>;

const LEASE_MS: u32 = 10_000;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn ticket(owner: &str) -> Ticket {
    Ticket { lock: "printer".into(), owner: owner.into() }
}

fn lock(machine: &mut Machine, owner: &str) -> StartedCall<Grant> {
    let request = LockRequest { lock: "printer".into(), owner: owner.into(), lease_ms: LEASE_MS };
    machine.start_write("queue.v1.Queue/Lock", &request)
}

fn unlock(machine: &mut Machine, owner: &str) {
    machine.apply::<Unlocked>("queue.v1.Queue/Unlock", &ticket(owner)).unwrap();
}

fn holder(machine: &Machine) -> HolderReply {
    machine.query("queue.v1.Queue/Holder", &HolderRequest { lock: "printer".into() }).unwrap()
}

fn enqueue(machine: &mut Machine, payload: &[u8]) -> Job {
    machine.apply("queue.v1.Queue/Enqueue", &NewJob { payload: payload.into() }).unwrap()
}

fn claim(machine: &mut Machine, worker: &str) -> StartedCall<Job> {
    machine.start_write("queue.v1.Queue/Claim", &ClaimRequest { worker: worker.into(), lease_ms: LEASE_MS })
}

fn complete(machine: &mut Machine, worker: &str, id: u64) -> Result<Job, FailureCode> {
    machine.apply("queue.v1.Queue/Complete", &Completion { worker: worker.into(), id }).map_err(|failure| failure.code)
}

#[test]
fn owners_get_a_lock_in_the_order_of_their_first_calls() {
    let mut machine = Machine::new();
    let mut ada = lock(&mut machine, "ada");
    let mut bob = lock(&mut machine, "bob");
    let mut eve = lock(&mut machine, "eve");
    let first = machine.answer(&mut ada).unwrap().unwrap();
    assert_eq!(machine.answer(&mut bob), None);

    let mut repeated = lock(&mut machine, "ada");
    assert_eq!(machine.answer(&mut repeated), Some(Ok(first)));
    lock(&mut machine, "bob");
    assert_eq!(holder(&machine).waiting, 2);

    unlock(&mut machine, "ada");
    let second = machine.answer(&mut bob).unwrap().unwrap();
    assert!(second.index > first.index);
    assert_eq!(holder(&machine).grant, Some(second));
    assert_eq!(machine.answer(&mut eve), None);
}

#[test]
fn an_owner_that_leaves_the_line_is_not_found() {
    let mut machine = Machine::new();
    lock(&mut machine, "ada");
    let mut bob = lock(&mut machine, "bob");
    for owner in ["bob", "bob", "ada"] {
        unlock(&mut machine, owner);
    }
    assert_eq!(machine.answer(&mut bob).unwrap().unwrap_err().code, Code::NotFound);
    assert_eq!(holder(&machine), HolderReply::default());
    assert!(machine.alarms().is_empty());
}

#[test]
fn a_lease_ends_unless_it_is_kept_alive() {
    let mut machine = Machine::new();
    lock(&mut machine, "ada");
    let mut bob = lock(&mut machine, "bob");
    let mut renewals = machine.open_stream(&QueueService::KEEP_ALIVE);
    machine.advance(seconds(6));
    machine.send(&mut renewals, &ticket("bob"));
    assert_eq!(machine.replies(&mut renewals), [Lease { remaining_ms: LEASE_MS }]);
    assert_eq!(machine.answer(&mut bob), None);

    machine.advance(seconds(6));
    assert!(machine.answer(&mut bob).unwrap().is_ok());
    assert_eq!(holder(&machine).remaining_ms, 3_999);
    machine.send(&mut renewals, &ticket("ada"));
    assert_eq!(renewals.outcome().unwrap().unwrap_err().code, Code::NotFound);

    machine.advance(seconds(4));
    assert_eq!(holder(&machine).owner, "");
}

#[test]
fn an_outage_ends_no_lease() {
    let mut machine = Machine::new();
    lock(&mut machine, "ada");
    let job = enqueue(&mut machine, b"print");
    claim(&mut machine, "bob");
    machine.simulate_outage(seconds(60));
    machine.advance(seconds(9));
    assert_eq!(holder(&machine).owner, "ada");
    assert!(complete(&mut machine, "bob", job.id).is_ok());
    machine.advance(seconds(1));
    assert_eq!(holder(&machine).owner, "");
}

#[test]
fn a_token_after_a_restore_has_a_higher_generation() {
    let mut machine = Machine::new();
    lock(&mut machine, "ada");
    lock(&mut machine, "bob");
    let before = holder(&machine).grant.unwrap();
    machine.simulate_restore(seconds(60));
    assert_eq!(holder(&machine).grant, Some(before));
    unlock(&mut machine, "ada");
    assert!(holder(&machine).grant.unwrap().generation > before.generation);
}

#[test]
fn names_and_leases_are_checked() {
    let mut machine = Machine::new();
    for name in [String::new(), "x".repeat(257)] {
        let mut locked = lock(&mut machine, &name);
        assert_eq!(machine.answer(&mut locked).unwrap().unwrap_err().code, Code::InvalidArgument);
        let mut claimed = claim(&mut machine, &name);
        assert_eq!(machine.answer(&mut claimed).unwrap().unwrap_err().code, Code::InvalidArgument);
    }
    let without_lease = ClaimRequest { worker: "ada".into(), lease_ms: 0 };
    let refused = machine.apply::<Job>("queue.v1.Queue/Claim", &without_lease).unwrap_err();
    assert_eq!(refused.code, FailureCode::InvalidArgument);
}

#[test]
fn idle_workers_cause_no_entries_and_a_job_goes_to_the_one_that_has_waited_longest() {
    let mut machine = Machine::new();
    let mut workers: Vec<_> = (0..30).map(|number| claim(&mut machine, &format!("worker {number}"))).collect();
    let idle_index = machine.context().index;
    machine.advance(seconds(9));
    assert_eq!(machine.context().index, idle_index);

    let job = enqueue(&mut machine, b"print");
    assert_eq!(machine.answer(&mut workers[0]), Some(Ok(job.clone())));
    assert!(workers[1..].iter_mut().all(|worker| machine.answer(worker).is_none()));

    // The lease of the job has begun anew, while those of the idle workers end.
    machine.advance(seconds(9));
    assert_eq!(machine.answer(&mut workers[1]).unwrap().unwrap_err().code, Code::NotFound);
    assert_eq!(complete(&mut machine, "worker 0", job.id), Ok(Job { completion: 1, ..job }));
    assert!(machine.alarms().is_empty());
}

#[test]
fn a_worker_keeps_its_job_until_its_lease_ends() {
    let mut machine = Machine::new();
    let job = enqueue(&mut machine, b"print");
    claim(&mut machine, "ada");
    machine.advance(seconds(6));
    let mut bob = claim(&mut machine, "bob");
    assert_eq!(complete(&mut machine, "bob", job.id), Err(FailureCode::FailedPrecondition));
    assert_eq!(complete(&mut machine, "ada", job.id + 1), Err(FailureCode::FailedPrecondition));
    let mut repeated = claim(&mut machine, "ada");
    assert_eq!(machine.answer(&mut repeated), Some(Ok(job.clone())));
    assert_eq!(machine.answer(&mut bob), None);

    machine.advance(seconds(6));
    assert_eq!(machine.answer(&mut bob), Some(Ok(job.clone())));
    assert_eq!(complete(&mut machine, "ada", job.id), Err(FailureCode::FailedPrecondition));
    assert!(complete(&mut machine, "bob", job.id).is_ok());
}

#[test]
fn a_full_queue_is_unavailable_until_a_job_is_completed() {
    let mut machine = Machine::with_settings(&[("jobs_max", "2")]);
    enqueue(&mut machine, b"first");
    enqueue(&mut machine, b"second");
    claim(&mut machine, "ada");
    let mut third = machine.start_write::<Job>("queue.v1.Queue/Enqueue", &NewJob::default());
    let status = machine.answer(&mut third).unwrap().unwrap_err();
    assert_eq!(status.code, Code::Unavailable);
    assert_eq!(status.detail("type.googleapis.com/queue.v1.QueueFull"), Some(QueueFull { jobs_max: 2 }));

    complete(&mut machine, "ada", 1).unwrap();
    assert_eq!(enqueue(&mut machine, b"third").id, 3);
}

#[test]
fn a_stream_of_jobs_is_answered_with_their_number() {
    let mut machine = Machine::new();
    for jobs in [0, 3] {
        let mut stream = machine.open_stream(&QueueService::ENQUEUE_MANY);
        (0..jobs).for_each(|_| machine.send(&mut stream, &NewJob::default()));
        assert_eq!(machine.replies(&mut stream), []);
        machine.end_requests(&mut stream);
        assert_eq!(machine.replies(&mut stream), [Enqueued { jobs }]);
        assert_eq!(stream.outcome(), Some(Ok(())));
    }
    assert_eq!(enqueue(&mut machine, b"next").id, 4);
}

#[test]
fn a_follower_gets_each_completed_job_once_and_in_order() {
    let mut machine = Machine::new();
    let work = |machine: &mut Machine, payload_bytes: usize| {
        let id = enqueue(machine, &vec![7; payload_bytes]).id;
        claim(machine, "ada");
        complete(machine, "ada", id).unwrap()
    };
    // These need several polls, by their number and by their size.
    let sizes = [1; 120].into_iter().chain([900_000; 6]);
    let completed: Vec<Job> = sizes.map(|payload_bytes| work(&mut machine, payload_bytes)).collect();
    let mut stream = machine.open_stream(&QueueService::FOLLOW);
    machine.send(&mut stream, &FollowRequest { after_completion: 2 });
    assert!(machine.replies(&mut stream) == completed[2..]);
    assert_eq!(machine.replies(&mut stream), []);

    let next = work(&mut machine, 1);
    assert_eq!(machine.replies(&mut stream), [next]);
    assert_eq!(stream.outcome(), None);
}

#[test]
fn the_cost_of_a_job_does_not_grow_with_the_queue() {
    let mut machine = Machine::new();
    for number in 0..300 {
        enqueue(&mut machine, b"taken");
        claim(&mut machine, &format!("worker {number}"));
    }
    // A scan of either table would take more steps.
    machine.store().set_limit("sql_steps", 600).unwrap();
    let job = enqueue(&mut machine, b"print");
    let mut ada = claim(&mut machine, "ada");
    assert_eq!(machine.answer(&mut ada), Some(Ok(job.clone())));
    assert!(complete(&mut machine, "ada", job.id).is_ok());
}
