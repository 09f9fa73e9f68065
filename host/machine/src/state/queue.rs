//! [`JobQueue`]: background jobs that share a bounded number of threads. These exist only while there are jobs.

use std::{
    collections::VecDeque,
    io, thread,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use telegraft_sqlite::THREAD_STACK_BYTES;

/// Returns the pause after which it must run again, if it must. Its thread serves others meanwhile.
type Job = Box<dyn FnMut() -> Option<Duration> + Send>;

/// A queue of background jobs, with the threads that run them.
pub(super) struct JobQueue {
    thread_name: &'static str,
    threads_max: usize,
    work: Mutex<QueueState>,
    changed: Condvar,
}

struct QueueState {
    /// By the time from which they may run.
    jobs: VecDeque<(Instant, Job)>,
    threads: usize,
    /// The threads that wait for the end of a pause.
    sleeping: usize,
}

impl JobQueue {
    pub(super) const fn new(thread_name: &'static str, threads_max: usize) -> JobQueue {
        let work = Mutex::new(QueueState { jobs: VecDeque::new(), threads: 0, sleeping: 0 });
        JobQueue { thread_name, threads_max, work, changed: Condvar::new() }
    }

    pub(super) fn busy_threads(&self) -> usize {
        let work = self.work.lock();
        work.threads - work.sleeping
    }

    /// Adds a job. Fails if there is no thread, and none can be started.
    pub(super) fn add(&'static self, job: impl FnMut() -> Option<Duration> + Send + 'static) -> io::Result<()> {
        let mut work = self.work.lock();
        if work.threads < self.threads_max {
            let thread = thread::Builder::new().name(self.thread_name.to_owned()).stack_size(THREAD_STACK_BYTES);
            match thread.spawn(move || self.run_worker()) {
                Ok(_) => work.threads += 1,
                Err(error) if work.threads == 0 => return Err(error),
                Err(_) => (),
            }
        }
        self.insert(&mut work, Instant::now(), Box::new(job));
        Ok(())
    }

    fn insert(&self, work: &mut QueueState, due: Instant, job: Job) {
        let place = work.jobs.partition_point(|(other, _)| *other <= due);
        work.jobs.insert(place, (due, job));
        self.changed.notify_all();
    }

    /// The loop of a thread: runs each job when it is due, and queues it again if it asks for that.
    fn run_worker(&self) {
        let mut work = self.work.lock();
        // A thread ends once there are no more jobs than sleeping threads, each of which will take one.
        while work.jobs.len() > work.sleeping {
            let due = work.jobs[0].0;
            if due > Instant::now() {
                work.sleeping += 1;
                self.changed.wait_until(&mut work, due);
                work.sleeping -= 1;
            } else if let Some((_, mut job)) = work.jobs.pop_front()
                && let Some(pause) = MutexGuard::unlocked(&mut work, &mut job)
            {
                self.insert(&mut work, Instant::now() + pause, job);
            }
        }
        work.threads -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn jobs_take_turns_and_one_that_pauses_holds_up_no_other() {
        static QUEUE: JobQueue = JobQueue::new("test", 1);
        let (release, released) = channel();
        let (report, reports) = channel();
        QUEUE.add(move || released.recv().unwrap()).unwrap();
        for (name, mut pause) in [('a', Some(Duration::ZERO)), ('b', None)] {
            let report = report.clone();
            QUEUE.add(move || report.send(name).ok().and(pause.take())).unwrap();
        }
        assert_eq!(QUEUE.busy_threads(), 1);
        release.send(Some(Duration::from_secs(100_000))).unwrap();
        assert_eq!(reports.iter().take(3).collect::<String>(), "aba");
    }
}
