//! Tests of the runtime, with a controller whose steps do what the test says.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use anyhow::{Result, anyhow};
use futures::{StreamExt as _, stream::BoxStream};
use parking_lot::Mutex;
use telegraft_conditions::Subject;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    Cancellation, Controller, Controllers, MachineKey, Next, Ownership, Progress, Scope, Spec, Trigger,
    handover::Handover, schedule::Schedule,
};

/// Time limit for what must happen.
const TIMEOUT: Duration = Duration::from_secs(30);
const STALL_LIMIT: Duration = Duration::from_millis(300);
const FOREVER: Duration = Duration::from_hours(1);

/// A step that has begun, and waits for the test.
struct OpenStep {
    group: u64,
    progress: Progress,
    /// Dropping this makes the step panic.
    result: oneshot::Sender<Result<Next>>,
}

impl OpenStep {
    fn end(self, result: Result<Next>) {
        assert!(self.result.send(result).is_ok(), "the step was canceled");
    }

    async fn until_canceled(mut self) {
        timeout(TIMEOUT, self.result.closed()).await.expect("the step was not canceled");
    }
}

struct ScriptedController {
    spec: Mutex<Option<Spec>>,
    groups: Mutex<Vec<u64>>,
    listing_panics: AtomicBool,
    steps: mpsc::UnboundedSender<OpenStep>,
}

impl Controller for ScriptedController {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        self.spec.lock().take().unwrap()
    }

    fn keys(&self) -> Vec<MachineKey> {
        assert!(!self.listing_panics.load(SeqCst), "no keys today");
        self.groups.lock().iter().copied().map(MachineKey).collect()
    }

    async fn reconcile(&self, key: &MachineKey, progress: &Progress) -> Result<Next> {
        let (result, receiver) = oneshot::channel();
        self.steps.send(OpenStep { group: key.0, progress: progress.clone(), result })?;
        receiver.await.expect("the test has dropped the step")
    }
}

/// A host that has the duties until it passes them on, and leads the machines with even groups.
struct Leaderships {
    has_duties: watch::Sender<bool>,
    handover_count: AtomicUsize,
}

impl Ownership for Leaderships {
    fn has_duties(&self) -> bool {
        *self.has_duties.borrow()
    }

    fn duty_changes(&self) -> BoxStream<'static, ()> {
        let next =
            |mut receiver: watch::Receiver<bool>| async { receiver.changed().await.ok().map(|()| ((), receiver)) };
        futures::stream::unfold(self.has_duties.subscribe(), next).boxed()
    }

    fn pass_duties_on(&self) {
        self.handover_count.fetch_add(1, SeqCst);
        self.has_duties.send_replace(false);
    }

    fn leads_machine(&self, group: u64) -> bool {
        group.is_multiple_of(2)
    }

    fn machine_name(&self, group: u64) -> String {
        format!("m{group}")
    }
}

struct Fixture {
    controllers: Controllers,
    controller: Arc<ScriptedController>,
    leaderships: Arc<Leaderships>,
    trigger: Trigger,
    steps: mpsc::UnboundedReceiver<OpenStep>,
}

impl Fixture {
    fn start(spec: Spec, groups: impl IntoIterator<Item = u64>) -> Self {
        let trigger = Trigger::default();
        let (sender, steps) = mpsc::unbounded_channel();
        let controller = Arc::new(ScriptedController {
            spec: Mutex::new(Some(spec.scan_on_trigger(&trigger))),
            groups: Mutex::new(groups.into_iter().collect()),
            listing_panics: AtomicBool::new(false),
            steps: sender,
        });
        let leaderships = Arc::new(Leaderships { has_duties: watch::Sender::new(true), handover_count: 0.into() });
        let controllers = Controllers::new(mpsc::unbounded_channel().0);
        controllers.set_ownership(&(leaderships.clone() as Arc<dyn Ownership>));
        controllers.start_shared(controller.clone());
        Self { controllers, controller, leaderships, trigger, steps }
    }

    async fn next_step(&mut self) -> OpenStep {
        timeout(TIMEOUT, self.steps.recv()).await.expect("no step has begun").unwrap()
    }

    /// Lets the runtime, which shares the test's thread, do all that it can do without waiting.
    async fn settle(&self) {
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
    }

    async fn assert_no_step(&mut self) {
        self.settle().await;
        assert_eq!(self.steps.try_recv().ok().map(|step| step.group), None);
    }

    async fn list(&self, groups: &[u64]) {
        *self.controller.groups.lock() = groups.to_vec();
        self.trigger.wake();
        self.settle().await;
    }

    async fn messages(&self) -> Vec<String> {
        self.settle().await;
        self.controllers.conditions().into_iter().map(|condition| condition.message).collect()
    }
}

fn spec(scope: Scope) -> Spec {
    Spec::new("example", scope).retry_pause_max(Duration::from_millis(1))
}

#[tokio::test]
async fn a_second_failure_is_a_condition_until_a_step_succeeds() {
    let mut fixture = Fixture::start(spec(Scope::Host), [7]);
    fixture.next_step().await.end(Err(anyhow!("an election")));
    let step = fixture.next_step().await;
    assert!(fixture.messages().await.is_empty());
    step.end(Err(anyhow!("no route").context("no bucket")));
    let step = fixture.next_step().await;
    assert_eq!(fixture.messages().await, ["the controller example fails for the machine m7: no bucket: no route"]);
    assert_eq!(fixture.controllers.conditions()[0].subject, Subject::Machine("m7".into()));

    step.end(Ok(Next::Postponed(Duration::ZERO)));
    let step = fixture.next_step().await;
    assert_eq!(fixture.messages().await.len(), 1, "nothing was attempted");
    step.end(Ok(Next::AtNextScan));
    assert!(fixture.messages().await.is_empty());
    let status = fixture.controllers.statuses().remove(0);
    assert_eq!((status.succeeded_steps, status.failed_steps, status.failing_keys), (1, 2, 0));
    assert!(status.last_success_at.is_some() && status.last_failure.is_some_and(|failure| failure.count == 2));
}

#[tokio::test]
async fn the_failure_of_a_key_ends_with_the_key() {
    let mut fixture = Fixture::start(Spec::new("example", Scope::Host).tolerated_failures(0), [1]);
    fixture.next_step().await.end(Err(anyhow!("broken")));
    assert_eq!(fixture.messages().await.len(), 1);
    fixture.list(&[]).await;
    assert!(fixture.messages().await.is_empty());
}

#[test]
fn no_event_shortens_a_pause() {
    // Otherwise a step that changes the directory and then fails would run in a tight loop.
    let now = Instant::now();
    let mut schedule = Schedule::default();
    schedule.enqueue(1, now + FOREVER);
    schedule.scan(&[3, 1, 2], true, now);
    assert_eq!([(); 3].map(|()| schedule.start_due(now)), [Some(3), Some(2), None]);
    assert_eq!(schedule.start_due(now + FOREVER), Some(1));
}

#[tokio::test]
async fn an_event_during_a_step_causes_one_more_step_after_it() {
    let mut fixture = Fixture::start(spec(Scope::Host).concurrency(4), [1]);
    let step = fixture.next_step().await;
    fixture.list(&[1]).await;
    fixture.list(&[1]).await;
    fixture.assert_no_step().await;
    step.end(Ok(Next::AtNextScan));
    fixture.next_step().await.end(Ok(Next::AtNextScan));
    fixture.assert_no_step().await;
}

#[tokio::test]
async fn ten_thousand_keys_run_a_few_at_a_time_and_each_once() {
    let mut fixture = Fixture::start(spec(Scope::Host).concurrency(4), 0..10_000);
    let mut groups = Vec::new();
    while groups.len() < 10_000 {
        let step = fixture.next_step().await;
        assert!(fixture.controllers.statuses()[0].running_steps <= 4);
        groups.push(step.group);
        step.end(Ok(Next::After(FOREVER)));
    }
    assert!(groups.into_iter().eq(0..10_000));
    fixture.assert_no_step().await;
}

#[tokio::test]
async fn a_step_that_hangs_is_canceled_and_the_other_keys_go_on() {
    let mut fixture = Fixture::start(spec(Scope::Host).stall_limit(STALL_LIMIT), [1, 2]);
    fixture.next_step().await.until_canceled().await;
    let step = fixture.next_step().await;
    assert_eq!(step.group, 2);
    step.end(Ok(Next::After(FOREVER)));
    let messages = fixture.messages().await;
    assert!(messages[0].starts_with("the controller example hangs for the machine m1"), "{messages:?}");
    assert_eq!(fixture.next_step().await.group, 1);
}

#[tokio::test]
async fn progress_renews_the_deadline() {
    let mut fixture = Fixture::start(spec(Scope::Host).stall_limit(STALL_LIMIT), [1]);
    let step = fixture.next_step().await;
    let started_at = Instant::now();
    while started_at.elapsed() < STALL_LIMIT * 3 {
        sleep(STALL_LIMIT / 100).await;
        step.progress.advance();
    }
    step.end(Ok(Next::AtNextScan));
    assert!(fixture.messages().await.is_empty());
}

#[tokio::test]
async fn a_step_that_must_not_be_canceled_is_reported_gives_up_its_slot_and_may_recover() {
    let spec = spec(Scope::Host).stall_limit(STALL_LIMIT).cancellation(Cancellation::Never);
    let mut fixture = Fixture::start(spec, [1, 2]);
    let hanging = fixture.next_step().await;
    fixture.next_step().await.end(Ok(Next::After(FOREVER)));
    assert_eq!(fixture.messages().await.len(), 1);
    fixture.list(&[2]).await;
    assert_eq!(fixture.messages().await.len(), 1, "the step still holds its thread");
    hanging.progress.advance();
    fixture.list(&[1, 2]).await;
    assert!(fixture.messages().await.is_empty());
    fixture.controllers.stop();
    fixture.settle().await;
    hanging.end(Ok(Next::AtNextScan));
}

#[tokio::test]
async fn a_panic_of_a_step_or_of_the_listing_is_a_condition_and_the_controller_goes_on() {
    let mut fixture = Fixture::start(spec(Scope::Host), [1]);
    drop(fixture.next_step().await);
    let step = fixture.next_step().await;
    let messages = fixture.messages().await;
    assert!(messages[0].contains("has panicked for the machine m1: the test has dropped"), "{messages:?}");
    step.end(Ok(Next::AtNextScan));
    fixture.settle().await;

    fixture.controller.listing_panics.store(true, SeqCst);
    fixture.trigger.wake();
    assert_eq!(fixture.messages().await, ["the controller example has panicked: no keys today"]);
    fixture.controller.listing_panics.store(false, SeqCst);
    let _step = fixture.next_step().await;
    assert!(fixture.messages().await.is_empty());
}

#[tokio::test]
async fn a_step_is_canceled_with_its_key_only_if_the_spec_says_so() {
    let mut fixture = Fixture::start(spec(Scope::Host).cancellation(Cancellation::WhenObsolete), [1]);
    let step = fixture.next_step().await;
    fixture.list(&[]).await;
    step.until_canceled().await;

    let mut fixture = Fixture::start(spec(Scope::Host), [1]);
    let step = fixture.next_step().await;
    fixture.list(&[]).await;
    step.end(Ok(Next::After(Duration::ZERO)));
    fixture.assert_no_step().await;
}

#[tokio::test]
async fn only_a_machines_leader_makes_its_steps() {
    let mut fixture = Fixture::start(spec(Scope::MachineLeader).concurrency(4), [1, 2, 3]);
    let step = fixture.next_step().await;
    assert_eq!(step.group, 2);
    fixture.assert_no_step().await;
}

#[tokio::test]
async fn a_duty_stops_and_begins_with_the_leadership() {
    let mut fixture = Fixture::start(spec(Scope::Cluster), [1]);
    let step = fixture.next_step().await;
    fixture.leaderships.has_duties.send_replace(false);
    step.until_canceled().await;
    fixture.assert_no_step().await;
    assert!(!fixture.controllers.statuses()[0].is_active);
    fixture.leaderships.has_duties.send_replace(true);
    fixture.next_step().await.end(Ok(Next::AtNextScan));
    assert!(fixture.messages().await.is_empty());
}

#[tokio::test]
async fn a_failing_duty_is_passed_on_and_reported_until_another_host_has_done_it() {
    let mut fixture = Fixture::start(spec(Scope::Cluster).tolerated_failures(0), [1]);
    fixture.next_step().await.end(Err(anyhow!("no route")));
    fixture.next_step().await.end(Ok(Next::Postponed(FOREVER)));
    let mut has_duties = fixture.leaderships.has_duties.subscribe();
    timeout(TIMEOUT, has_duties.wait_for(|has_duties| !has_duties)).await.unwrap().unwrap();
    let expected = "the controller example fails for the machine m1 (another host has taken it over): no route";
    assert_eq!(fixture.messages().await, [expected]);
    fixture.list(&[]).await;
    assert!(fixture.messages().await.is_empty());
    assert_eq!(fixture.leaderships.handover_count.load(SeqCst), 1);
}

#[test]
fn a_duty_that_fails_on_all_hosts_moves_less_and_less_often() {
    let started_at = Instant::now();
    let mut handover = Handover::default();
    let mut seconds = Vec::new();
    for second in 0..86_400 {
        if handover.update(true, || false, started_at + Duration::from_secs(second)) {
            seconds.push(second);
            // Another host has the duty for a moment.
            handover.update(false, || false, started_at + Duration::from_secs(second));
        }
    }
    assert!((3..=7).contains(&seconds[0]), "{seconds:?}");
    assert!(seconds[8..].windows(2).all(|pair| (300..=602).contains(&(pair[1] - pair[0]))), "{seconds:?}");
}

#[tokio::test]
async fn the_stop_cancels_the_running_steps_and_begins_no_more() {
    let mut fixture = Fixture::start(spec(Scope::Host), [1, 2]);
    let step = fixture.next_step().await;
    fixture.controllers.stop();
    step.until_canceled().await;
    fixture.assert_no_step().await;
}

#[test]
fn a_handover_waits_for_the_steps_of_other_duties() {
    let started_at = Instant::now();
    let mut handover = Handover::default();
    let mut is_due =
        |second, is_working: bool| handover.update(true, || is_working, started_at + Duration::from_secs(second));
    assert!(!(0..3_000).any(|second| is_due(second, true)));
    assert!(is_due(3_001, false));
}

#[tokio::test]
async fn a_key_that_is_unlisted_during_its_steps_keeps_its_growing_pause() {
    let first_pause = Duration::from_millis(2);
    let mut fixture = Fixture::start(Spec::new("example", Scope::Host).retry_pause_first(first_pause), [1]);
    let started_at = Instant::now();
    for _ in 0..9 {
        let step = fixture.next_step().await;
        fixture.list(&[]).await;
        *fixture.controller.groups.lock() = vec![1];
        step.end(Err(anyhow!("the disk is full")));
    }
    // These are the least that eight doubling pauses take, whatever their jitter.
    assert!(started_at.elapsed() >= first_pause / 2 * 255);
}
