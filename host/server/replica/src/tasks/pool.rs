//! A thread pool for the machines of all groups. A task occupies a thread only while it has work. Tasks run in the
//! order in which they became ready.
//!
//! A guest's call cannot be interrupted. So the pool has two queues with separate threads, one for *quick* tasks and
//! one for *slow* tasks, which keep a thread for long. However many slow tasks there are, the operating system shares
//! the cores between them and the quick ones. A task is known to be slow only afterward, so spare threads stand in
//! while all threads of the quick tasks are stuck.

use std::{
    convert::Infallible,
    future::poll_fn,
    io,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use async_task::{Runnable, ScheduleInfo, WithInfo};
use crossbeam_channel::{Receiver, bounded};
use futures::FutureExt as _;
use telegraft_server_base::process::{
    faults::{Fault, Faults},
    work_queue::Queue,
};
use tokio::runtime::Handle;

use crate::process::threads::{cpu_time, spawn};

/// A task is slow while it has recently spent its CPU time in runs that are longer than this, on average.
const SLOW_RUN: Duration = Duration::from_millis(10);
/// About how much of a task's CPU time is recent.
const RECENT_CPU_TIME: Duration = Duration::from_millis(40);

/// How long the threads of the quick tasks may take none of them before a spare one does.
const STUCK_AFTER: Duration = Duration::from_millis(50);
/// Number of spare threads. A pool of one thread has none.
const SPARES: usize = 4;

/// The threads that stand in for those of the quick tasks. At most one spare thread watches the quick queue at a time.
#[derive(Default)]
struct SpareThreads {
    /// Wakes a spare thread, with the backlog of the quick queue that it is to watch.
    alarms: Queue<u64>,
    is_watching: AtomicBool,
    /// The newest backlog that was found to be stuck, plus one.
    stuck: AtomicU64,
}

impl SpareThreads {
    /// Wakes a spare thread if quick tasks wait for a thread, unless one is watching already.
    fn alert(&self, quick: &Queue<Runnable>) {
        if !self.is_watching.load(SeqCst)
            && let Some(backlog) = quick.backlog()
            && !self.is_watching.swap(true, SeqCst)
        {
            self.alarms.push(backlog);
        }
    }

    /// One round of a spare thread: waits for an alert, gives the regular threads some time, and then runs quick tasks
    /// while those threads are stuck. A backlog that is already known to be stuck is served at once.
    fn stand_in(&self, quick: &Queue<Runnable>) {
        let backlog = self.alarms.pop();
        if self.stuck.load(Relaxed) != backlog + 1 {
            std::thread::sleep(STUCK_AFTER);
        }
        self.is_watching.store(false, SeqCst);
        while let Some(task) = quick.pop_if_stuck(backlog) {
            self.stuck.store(backlog + 1, Relaxed);
            // This task may be slow too, so the next spare thread takes over the watch.
            self.alert(quick);
            task.run();
        }
        self.alert(quick);
    }
}

/// A thread pool for tasks. Cheap to clone.
#[derive(Clone)]
pub struct Pool {
    name: &'static str,
    /// The queues of the quick tasks and of the slow ones. Each task is in one of them at most once.
    ready: Arc<[Queue<Runnable>; 2]>,
    spares: Arc<SpareThreads>,
    faults: Faults,
}

impl Pool {
    /// Starts so many threads for quick tasks, and as many for slow ones. They live as long as the process. Tasks can
    /// use timers if this is called within the async runtime.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error if a thread cannot be started.
    pub fn start(name: &'static str, threads: usize, faults: &Faults) -> io::Result<Self> {
        let ready = Arc::<[Queue<Runnable>; 2]>::default();
        let runtime = Handle::try_current().ok();
        let spares = Arc::<SpareThreads>::default();
        // The threads are numbered: first those of the quick queue, then those of the slow one, then the spares.
        let spare_threads = if threads > 1 { SPARES } else { 0 };
        for number in 0..threads * ready.len() + spare_threads {
            let queues = ready.clone();
            let spares = spares.clone();
            let runtime = runtime.clone();
            spawn(name, faults.clone(), move || {
                let _entered = runtime.as_ref().map(Handle::enter);
                telegraft_ports::overdue::watch_databases_of_this_thread();
                loop {
                    match queues.get(number / threads) {
                        Some(queue) => _ = queue.pop().run(),
                        None => spares.stand_in(&queues[0]),
                    }
                }
            })?;
        }
        Ok(Self { name, ready, spares, faults: faults.clone() })
    }

    /// Runs a task to its end. If the task fails or panics, the host stops.
    pub fn run(&self, body: impl Future<Output = Result<(), Fault>> + Send + 'static) -> Task {
        let (task, body) = Task::supervise(self.name, self.faults.clone(), Box::pin(body));
        let ready = self.ready.clone();
        let is_slow = Arc::<AtomicBool>::default();
        let was_slow = AtomicBool::default();
        let body = track_slowness(body, is_slow.clone());
        let spares = self.spares.clone();
        let schedule = move |runnable, info: ScheduleInfo| {
            let is_slow = is_slow.load(Relaxed);
            let queue = &ready[usize::from(is_slow)];
            let keeps_its_queue = was_slow.swap(is_slow, Relaxed) == is_slow;
            // A task that was woken during its run is queued by the thread that ran it, which takes the next task
            // anyway.
            if keeps_its_queue && info.woken_while_running {
                queue.push_without_waking(runnable);
            } else {
                queue.push(runnable);
                spares.alert(&ready[0]);
            }
        };
        let (runnable, handle) = async_task::spawn(body, WithInfo(schedule));
        runnable.schedule();
        handle.detach();
        task
    }
}

/// Runs `body`, and publishes after each run whether it is slow.
async fn track_slowness(body: impl Future<Output = ()>, is_slow: Arc<AtomicBool>) {
    let mut body = std::pin::pin!(body);
    let mut mean = Duration::ZERO;
    poll_fn(|context| {
        let cpu_time_before = cpu_time();
        let polled = body.as_mut().poll(context);
        let run = cpu_time().saturating_sub(cpu_time_before).min(RECENT_CPU_TIME);
        // A moving average in which each run is weighted by its length. Otherwise the many short runs between two long
        // ones would hide the long ones.
        let weight = run.div_duration_f64(RECENT_CPU_TIME);
        mean = mean.mul_f64(1.0 - weight) + run.mul_f64(weight);
        is_slow.store(mean > SLOW_RUN, Relaxed);
        polled
    })
    .await;
}

/// A handle to a running task.
pub struct Task {
    ended: Receiver<Infallible>,
}

impl Task {
    /// Wraps the body of a task, so that the host stops if it fails or panics. The caller runs the returned future.
    pub fn supervise(
        name: &'static str,
        faults: Faults,
        body: impl Future<Output = Result<(), Fault>>,
    ) -> (Self, impl Future<Output = ()>) {
        let (ends, ended) = bounded::<Infallible>(0);
        let watched = async move {
            let fault = match AssertUnwindSafe(body).catch_unwind().await {
                Ok(Ok(())) => None,
                Ok(Err(fault)) => Some(fault),
                Err(_) => Some(Fault::Panic(format!("{name} task of a group"))),
            };
            if let Some(fault) = fault {
                drop(faults.send(fault));
            }
            drop(ends);
        };
        (Self { ended }, watched)
    }

    /// Waits until the task has ended. Must not be called on an I/O thread.
    pub fn join(self) {
        // Nothing is ever sent: the channel closes when the task ends.
        let _ = self.ended.recv();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn tasks_that_wait_take_no_thread() {
        let (faults, mut failed) = mpsc::unbounded_channel();
        let pool = Pool::start("test", 1, &faults).unwrap();
        let (first, mut second_in) = mpsc::unbounded_channel();
        let (second, mut first_in) = mpsc::unbounded_channel();
        let ping = pool.run(async move {
            for i in 0..100 {
                let _ = first.send(i);
                assert_eq!(first_in.recv().await, Some(i));
            }
            Ok(())
        });
        let pong = pool.run(async move {
            while let Some(i) = second_in.recv().await {
                let _ = second.send(i);
            }
            Ok(())
        });
        ping.join();
        pong.join();
        assert!(failed.try_recv().is_err());
    }

    #[test]
    fn a_slow_task_leaves_its_thread_to_the_quick_ones() {
        let (faults, _failed) = mpsc::unbounded_channel();
        let pool = Pool::start("test", 1, &faults).unwrap();
        let (blocks, is_blocking) = bounded(1);
        let (release, released) = bounded(1);
        let (told, ran) = bounded(1);
        pool.run(async move {
            let end = cpu_time() + RECENT_CPU_TIME;
            while cpu_time() < end {}
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
            blocks.send(()).unwrap();
            told.send(released.recv_timeout(Duration::from_secs(10))).unwrap();
            Ok(())
        });
        is_blocking.recv().unwrap();
        pool.run(async move { release.send(()).map_err(|_| Fault::Panic(String::new())) });
        assert_eq!(ran.recv(), Ok(Ok(())));
    }

    #[tokio::test]
    async fn tasks_can_wait_for_a_time() {
        let (faults, mut failed) = mpsc::unbounded_channel();
        let pool = Pool::start("test", 1, &faults).unwrap();
        let (done, ended) = tokio::sync::oneshot::channel();
        pool.run(async move {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let _ = done.send(());
            Ok(())
        });
        assert!(ended.await.is_ok() && failed.try_recv().is_err());
    }

    #[test]
    fn a_panic_is_a_fault_and_leaves_the_thread_to_the_others() {
        let (faults, mut failed) = mpsc::unbounded_channel();
        let pool = Pool::start("test", 1, &faults).unwrap();
        pool.run(async { panic!("on purpose") }).join();
        assert!(matches!(failed.try_recv(), Ok(Fault::Panic(_))));
        let (told, ran) = bounded(1);
        pool.run(async move { told.send(()).map_err(|_| Fault::Panic(String::new())) }).join();
        assert_eq!(ran.recv_timeout(Duration::from_secs(10)), Ok(()));
    }

    #[test]
    fn tasks_that_are_stuck_in_their_first_run_delay_no_other() {
        let (faults, _failed) = mpsc::unbounded_channel();
        let pool = Pool::start("test", 2, &faults).unwrap();
        let (release, released) = bounded::<()>(0);
        let stuck = |released: Receiver<()>| pool.run(async move { released.recv().or(Ok(())) });
        let stuck: Vec<_> = std::iter::repeat_n(released, 4).map(stuck).collect();
        let (tell, told) = bounded(1);
        pool.run(async move { tell.send(()).or(Ok(())) });
        assert!(told.recv_timeout(Duration::from_secs(30)).is_ok());
        drop(release);
        stuck.into_iter().for_each(Task::join);
    }
}
