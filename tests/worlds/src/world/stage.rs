//! What all parts of a world share: random numbers, the journal, tasks and waiting.

use std::{cell::RefCell, fmt::Display, ops::Range, rc::Rc, time::Duration};

use anyhow::{Error, Result};
use fastrand::Rng;
use tokio::{
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    task::spawn_local,
    time::{Instant, sleep},
};

use crate::{
    plan::{Feature, name},
    tally::OCCURS,
};

/// The file that gets the world's output. Its times are those in the hosts' logs, unless their clocks are wrong.
pub const JOURNAL: &str = "journal";
/// How long the cluster may take to do what it should, in simulated time.
const PATIENCE: Duration = Duration::from_secs(60);

pub struct Stage {
    rng: RefCell<Rng>,
    pub began: Instant,
    failures: UnboundedSender<Error>,
}

impl Stage {
    /// A stage, and where the failures of its tasks arrive.
    pub fn new(seed: u64) -> (Rc<Self>, UnboundedReceiver<Error>) {
        let (failures, failed) = unbounded_channel();
        (Rc::new(Self { rng: RefCell::new(Rng::with_seed(!seed)), began: Instant::now(), failures }), failed)
    }

    pub fn draw<T>(&self, draw: impl FnOnce(&mut Rng) -> T) -> T {
        draw(&mut self.rng.borrow_mut())
    }

    pub fn pick<T: Copy>(&self, among: &[T]) -> T {
        among[self.draw(|rng| rng.usize(..among.len()))]
    }

    pub fn one_in(&self, times: u32) -> bool {
        self.draw(|rng| rng.u32(..times) == 0)
    }

    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Adds a line to the journal.
    pub fn note(&self, what: impl Display) {
        self.journal()(&what.to_string());
    }

    /// Notes that the world has reached a feature.
    pub fn occurs(&self, feature: Feature) {
        self.note(format_args!("{OCCURS}{}", name(&feature)));
    }

    /// A function that adds lines, for tasks that cannot have the stage.
    pub fn journal(&self) -> impl Fn(&str) + Send + Sync + use<> {
        let began = self.began;
        move |what| println!("{:10.6} {what}", began.elapsed().as_secs_f64())
    }

    /// Waits for a random number of milliseconds.
    pub async fn pause(&self, ms: Range<u64>) {
        sleep(Duration::from_millis(self.draw(|rng| rng.u64(ms)))).await;
    }

    /// Fails the world from within an attempt, whose own error would only lead to the next one.
    pub fn fail(&self, failure: Error) {
        let _ = self.failures.send(failure);
    }

    /// Runs a task whose failure is that of the world.
    pub fn spawn(&self, task: impl Future<Output = Result<()>> + 'static) {
        let failures = self.failures.clone();
        spawn_local(async move { task.await.map_err(|failure| failures.send(failure)) });
    }

    /// Repeats an attempt until it succeeds. `otherwise` says what is wrong if that takes too long.
    pub async fn until<T>(&self, otherwise: &str, attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        self.within(PATIENCE, otherwise, attempt).await
    }

    /// Like [`Self::until`], with another time limit.
    pub async fn within<T>(
        &self,
        time: Duration,
        otherwise: &str,
        mut attempt: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + time;
        let mut pause = Duration::from_millis(100);
        loop {
            match attempt().await {
                Err(_) if Instant::now() < deadline => sleep(pause).await,
                result => return result.map_err(|error| error.context(otherwise.to_owned())),
            }
            pause = (pause * 2).min(Duration::from_secs(2));
        }
    }
}
