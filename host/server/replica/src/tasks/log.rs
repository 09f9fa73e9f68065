//! The log thread writes the appends of all groups as one batch with one sync. Appends that arrive during the sync form
//! the next batch.

use std::{
    io,
    sync::{
        Arc,
        mpsc::{Receiver, Sender, channel},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use telegraft_ports::{
    LogWrite, LogWriter,
    overdue::{self, WaitKind},
};
use telegraft_raft::{HardState, Index, Storage};
use telegraft_server_base::{
    process::{
        faults::{Fault, Faults},
        priority,
    },
    telemetry::meters::METERS,
};

use crate::{
    group::{
        inbox::{Bell, Completion, CompletionSender, completion_channel},
        state::GroupState,
    },
    process::threads::spawn,
    records::entries,
};

/// Maximum number of appends in one write of the log.
const APPENDS_PER_WRITE_MAX: usize = 1_024;

/// The lowest rate at which a healthy disk writes a large batch. The time that a batch's bytes take at this rate is
/// subtracted from its sync time, so that a large batch does not make the disk look slow.
const BYTES_PER_US: u64 = 10;

#[expect(clippy::large_enum_variant, reason = "nearly all of them are writes")]
enum LogJob {
    Write(LogWrite, Arc<WriteOrigin>),
    /// Removes the entries of a group up to an index.
    Compact(Compaction),
    /// Removes the whole log of a group.
    Remove(u64),
    /// Tells that all earlier jobs are done.
    Flush(Sender<()>),
    Stop,
}

/// A request to remove the beginning of a group's log; see [`LogThread::compact`].
struct Compaction {
    group: u64,
    through: Index,
    log: Option<Arc<dyn Storage + Send + Sync>>,
}

/// The group that a write comes from, and where its completion is reported.
struct WriteOrigin {
    done: CompletionSender,
    group: Arc<GroupState>,
}

/// Queues writes of all groups for the log thread.
#[derive(Clone)]
pub struct LogThread {
    // The Raft cores bound this queue: they hand out no more than their limits of uncommitted bytes.
    jobs: Sender<LogJob>,
}

impl LogThread {
    /// Starts the thread. It calls `on_sync` with the duration of each synced write.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error if the thread cannot be started.
    pub fn start(
        writer: Box<dyn LogWriter>,
        faults: Faults,
        on_sync: impl Fn(Duration) + Send + 'static,
    ) -> io::Result<(Self, JoinHandle<()>)> {
        let (jobs, inbox) = channel();
        let thread = spawn("log", faults, move || {
            priority::become_urgent();
            run(writer, &inbox, &on_sync)
        })?;
        Ok((Self { jobs }, thread))
    }

    /// Writes to the log of a group that does not run yet, and waits until the write is durable.
    ///
    /// # Errors
    ///
    /// Fails if the log thread has stopped, which has reported the reason.
    pub fn write_and_wait(&self, group: &Arc<GroupState>, write: LogWrite) -> anyhow::Result<()> {
        let (done, completions) = completion_channel(Bell::default());
        self.for_group(group.clone(), done).write(write);
        completions.recv().map(drop).context("the log accepts no more writes")
    }

    /// Removes the entries of a group up to and including the index `through`. Without the group's `log`, this does
    /// nothing unless the stored commit index has reached it. With it, the group's node must know these entries to be
    /// committed.
    pub fn compact(&self, group: u64, through: Index, log: Option<Arc<dyn Storage + Send + Sync>>) {
        // Fails only if the log thread has stopped. Then the log is compacted after the next start.
        let _ = self.jobs.send(LogJob::Compact(Compaction { group, through, log }));
    }

    /// Removes the log of a group that has stopped, and waits until it is gone. Returns whether it is: it is not if the
    /// log thread has stopped. Then the host stops too, and removes the log at its next start.
    pub fn remove(&self, group: u64) -> bool {
        self.jobs.send(LogJob::Remove(group)).is_ok() && self.flush()
    }

    /// Waits until readers of the log see all that was queued before. Returns `false` if the log thread has stopped.
    pub fn flush(&self) -> bool {
        let (done, flushed) = channel();
        self.jobs.send(LogJob::Flush(done)).is_ok() && flushed.recv().is_ok()
    }

    /// Ends the thread after all queued writes.
    pub fn stop(&self) {
        let _ = self.jobs.send(LogJob::Stop);
    }

    /// The log of one group. Completed writes are reported to `done`.
    pub fn for_group(&self, group: Arc<GroupState>, done: CompletionSender) -> GroupLog {
        GroupLog { jobs: self.jobs.clone(), origin: Arc::new(WriteOrigin { done, group }) }
    }
}

/// Queues the appends of one group.
pub struct GroupLog {
    jobs: Sender<LogJob>,
    origin: Arc<WriteOrigin>,
}

impl GroupLog {
    /// Queues a write after all earlier ones. [`Completion::Persisted`] reports that it is durable.
    pub fn write(&self, write: LogWrite) {
        let write = LogWrite { group: self.origin.group.id, ..write };
        // Fails only if the log thread has stopped, which has been reported.
        let _ = self.jobs.send(LogJob::Write(write, self.origin.clone()));
    }
}

/// The log thread's loop. It takes all jobs that wait, and runs them by kind: first all writes, with one sync, then
/// compactions, removals and flushes.
fn run(mut writer: Box<dyn LogWriter>, inbox: &Receiver<LogJob>, on_sync: &dyn Fn(Duration)) -> Result<(), Fault> {
    let mut writes: Vec<LogWrite> = Vec::new();
    // Each group of the batch, with the number of its writes.
    let mut origins: Vec<(Arc<WriteOrigin>, usize)> = Vec::new();
    let mut compactions = Vec::new();
    let mut removals = Vec::new();
    let mut flushes = Vec::new();
    let mut is_stopping = false;
    while !is_stopping && let Ok(first) = inbox.recv() {
        for job in std::iter::once(first).chain(inbox.try_iter().take(APPENDS_PER_WRITE_MAX - 1)) {
            match job {
                LogJob::Write(write, origin) => {
                    writes.push(write);
                    match origins.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &origin)) {
                        Some((_, count)) => *count += 1,
                        None => origins.push((origin, 1)),
                    }
                }
                LogJob::Compact(compaction) => compactions.push(compaction),
                LogJob::Remove(group) => removals.push(group),
                LogJob::Flush(done) => flushes.push(done),
                LogJob::Stop => is_stopping = true,
            }
        }
        if !writes.is_empty() {
            write_batch(writer.as_mut(), &mut writes, on_sync)?;
        }
        for (origin, count) in origins.drain(..) {
            origin.group.positions.log_writes.add(1);
            origin.done.send(Completion::Persisted(count));
        }
        for compaction in compactions.drain(..) {
            run_compaction(writer.as_mut(), compaction)?;
        }
        for group in removals.drain(..) {
            let _wait = overdue::begin(WaitKind::Log);
            writer.remove(group)?;
        }
        for done in flushes.drain(..) {
            // The other side may have stopped.
            let _ = done.send(());
        }
    }
    Ok(())
}

/// Writes the appends of all groups at once, reports how long that took, and empties `writes`.
fn write_batch(
    writer: &mut dyn LogWriter,
    writes: &mut Vec<LogWrite>,
    on_sync: &dyn Fn(Duration),
) -> Result<(), Fault> {
    let started_at = Instant::now();
    let _wait = overdue::begin(WaitKind::Log);
    writer.write(writes)?;
    let time = started_at.elapsed();
    telegraft_machine::BackgroundWork::record_foreground_work(time);
    if writes.iter().any(|write| write.must_sync) {
        METERS.log_sync.record(time);
        let bytes: usize = writes.iter().flat_map(|write| &write.entries).map(|entry| entry.data.len()).sum();
        on_sync(time.saturating_sub(Duration::from_micros(bytes as u64 / BYTES_PER_US)));
    }
    entries::record_written(writes.iter().flat_map(|write| &write.entries), time);
    writes.clear();
    Ok(())
}

/// Removes a group's log entries up to `through`. If the stored commit index is below that, it is raised first, with a
/// write of its own.
fn run_compaction(writer: &mut dyn LogWriter, compaction: Compaction) -> Result<(), Fault> {
    let Compaction { group, through, log } = compaction;
    let _wait = overdue::begin(WaitKind::Log);
    // A log keeps all entries beyond its stored commit index. That index is stored only with the next write, which
    // never comes in an idle group. So store it here first.
    if let Some(log) = log
        && let Ok((stored, _)) = log.initial_state()
        && (stored.commit + 1..=log.last_index()).contains(&through)
    {
        let hard_state = Some(HardState { commit: through, ..stored });
        writer.write(&[LogWrite { group, hard_state, ..LogWrite::default() }])?;
    }
    writer.compact(group, through)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use telegraft_ports::LogFault;
    use tokio::sync::mpsc;

    use super::*;

    /// Records the groups of each batch.
    struct RecordingWriter(Arc<Mutex<Vec<Vec<u64>>>>);

    impl LogWriter for RecordingWriter {
        fn write(&mut self, writes: &[LogWrite]) -> Result<(), LogFault> {
            self.0.lock().unwrap().push(writes.iter().map(|write| write.group).collect());
            Ok(())
        }

        fn compact(&mut self, _: u64, _: u64) -> Result<(), LogFault> {
            Ok(())
        }

        fn remove(&mut self, _: u64) -> Result<(), LogFault> {
            Ok(())
        }
    }

    #[test]
    fn a_flush_waits_for_the_writes_of_a_group_that_has_stopped() {
        let batches = Arc::<Mutex<Vec<Vec<u64>>>>::default();
        let (faults, _) = mpsc::unbounded_channel();
        let (log, thread) = LogThread::start(Box::new(RecordingWriter(batches.clone())), faults, |_| ()).unwrap();
        for written in 1..=100 {
            log.for_group(GroupState::new(3, 0), completion_channel(Bell::default()).0).write(LogWrite::default());
            assert!(log.flush());
            assert_eq!(batches.lock().unwrap().len(), written);
        }
        log.stop();
        thread.join().unwrap();
        assert!(!log.flush());
    }

    #[test]
    fn one_write_takes_in_what_all_groups_append_and_tells_each() {
        let batches = Arc::<Mutex<Vec<Vec<u64>>>>::default();
        let (jobs, inbox) = channel();
        let log = LogThread { jobs };
        let told: Vec<_> = [3, 5]
            .into_iter()
            .map(|id| {
                let (done, told) = completion_channel(Bell::default());
                let group = log.for_group(GroupState::new(id, 0), done);
                (0..id).for_each(|_| group.write(LogWrite::default()));
                told
            })
            .collect();
        log.stop();
        run(Box::new(RecordingWriter(batches.clone())), &inbox, &|_| ()).unwrap();
        assert_eq!(*batches.lock().unwrap(), [[3, 3, 3, 5, 5, 5, 5, 5]]);
        let counts =
            told.iter().map(|told| told.iter().map(|done| matches!(done, Completion::Persisted(3 | 5))).collect());
        assert_eq!(counts.collect::<Vec<Vec<bool>>>(), [[true], [true]]);
        let (faults, _) = mpsc::unbounded_channel();
        let (log, thread) = LogThread::start(Box::new(RecordingWriter(batches)), faults, |_| ()).unwrap();
        log.stop();
        thread.join().unwrap();
    }
}
