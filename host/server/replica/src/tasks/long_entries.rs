//! Threads for entries that take long, such as the migration of a large machine. An entry cannot be interrupted, so on
//! a thread of the [pool](super::pool) a few of them would keep all other machines waiting.

use std::thread;

use crossbeam_channel::bounded;
use telegraft_machine::{THREAD_STACK_BYTES, entry_being_applied, set_entry_being_applied};
use telegraft_server_base::process::{faults::Fault, priority};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, oneshot},
};

/// Maximum number of such threads. Each may have SQLite's page cache and a sort in memory, 128 MiB.
const THREADS_MAX: usize = 8;

static THREADS: Semaphore = Semaphore::const_new(THREADS_MAX);

/// Runs `work` on a thread of its own, with a low priority. If no thread can be started, runs it on this one.
pub async fn run_on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Fault> {
    let _permit = THREADS.acquire().await;
    // The work goes through a channel, and not into the thread's closure, so that it is not lost if the spawn fails.
    let (work_sender, work_receiver) = bounded(1);
    let (result_sender, result_receiver) = oneshot::channel();
    let runtime = Handle::try_current();
    let thread_receiver = work_receiver.clone();
    let _ = work_sender.send(work);
    let started =
        thread::Builder::new().name("tg-migration".to_owned()).stack_size(THREAD_STACK_BYTES).spawn(move || {
            let _entered = runtime.as_ref().map(Handle::enter);
            priority::use_background_priority();
            if let Ok(work) = thread_receiver.try_recv() {
                let _ = result_sender.send((work(), entry_being_applied()));
            }
        });
    if started.is_err()
        && let Ok(work) = work_receiver.try_recv()
    {
        return Ok(work());
    }
    let (result, entry) = result_receiver.await.map_err(|_| Fault::Panic("thread of a migration".to_owned()))?;
    // A fault is recorded with its entry on the caller's thread.
    set_entry_being_applied(entry);
    Ok(result)
}
