//! A thread pool for the machines of all groups. A task occupies a thread only while it has work. Tasks run in the order
//! in which they became ready; a long-running task leaves the others one thread less.

use std::{convert::Infallible, io, panic::AssertUnwindSafe, sync::Arc};

use async_task::{Runnable, ScheduleInfo, WithInfo};
use crossbeam_channel::{Receiver, bounded};
use futures::FutureExt as _;
use tokio::runtime::Handle;

use crate::server::state::{
    faults::{Fault, Faults, spawn},
    queue::Queue,
};

/// A thread pool for tasks. Cheap to clone.
#[derive(Clone)]
pub struct Pool {
    name: &'static str,
    // Each task is in the queue at most once.
    ready: Arc<Queue<Runnable>>,
    faults: Faults,
}

impl Pool {
    /// Starts the threads, which live as long as the process. Tasks can use timers if this is called within the async
    /// runtime.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error if a thread cannot be started.
    pub fn start(name: &'static str, threads: usize, faults: &Faults) -> io::Result<Self> {
        let ready = Arc::<Queue<Runnable>>::default();
        let runtime = Handle::try_current().ok();
        for _ in 0..threads {
            let (queue, runtime) = (ready.clone(), runtime.clone());
            spawn(name, faults.clone(), move || {
                let _entered = runtime.as_ref().map(Handle::enter);
                loop {
                    queue.pop().run();
                }
            })?;
        }
        Ok(Self { name, ready, faults: faults.clone() })
    }

    /// Runs a task to its end. If the task fails or panics, the host stops.
    pub fn run(&self, body: impl Future<Output = Result<(), Fault>> + Send + 'static) -> Task {
        let (task, body) = Task::watch(self.name, self.faults.clone(), Box::pin(body));
        let ready = self.ready.clone();
        let schedule = move |runnable, info: ScheduleInfo| match info.woken_while_running {
            true => ready.push_own(runnable),
            false => ready.push(runnable),
        };
        let (runnable, handle) = async_task::spawn(body, WithInfo(schedule));
        runnable.schedule();
        handle.detach();
        task
    }
}

/// A handle to a running task.
pub struct Task {
    ended: Receiver<Infallible>,
}

impl Task {
    /// Wraps the body of a task, so that the host stops if it fails or panics. The caller runs the returned future.
    pub fn watch(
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
            fault.into_iter().for_each(|fault| drop(faults.send(fault)));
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
}
