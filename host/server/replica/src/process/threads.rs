//! Starts the threads of replicas so that none of them ends unnoticed.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    thread::{self, JoinHandle},
};

use telegraft_machine::THREAD_STACK_BYTES;
use telegraft_server_base::process::faults::{Fault, Faults};

/// Starts a thread. If it fails or panics, the host stops.
pub fn spawn(
    name: impl Into<String>,
    faults: Faults,
    body: impl FnOnce() -> Result<(), Fault> + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let name = name.into();
    // Some of these threads run modules and their SQL, which need a large stack.
    let thread = thread::Builder::new().name(format!("tg-{name}")).stack_size(THREAD_STACK_BYTES);
    thread.spawn(move || {
        let fault = match catch_unwind(AssertUnwindSafe(body)) {
            Ok(Ok(())) => return,
            Ok(Err(fault)) => fault,
            Err(_) => Fault::Panic(format!("{name} thread")),
        };
        let _ = faults.send(fault);
    })
}
