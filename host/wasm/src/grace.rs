//! Begins and bounds a [`Grace`](crate::state::Grace): a short time in which a guest runs on after the host has ended
//! its call. The Wasm stack of a guest in an interpreted language shows only the interpreter, and not the author's
//! code. In a grace, the interpreter can raise the error and log its own stack.
//!
//! | the end | who gets a grace | how it learns of the end |
//! |---|---|---|
//! | by a statement | a guest without line tables | the statement's error |
//! | by an event, an alarm or a call | a [script](crate::lines) | the error of its next statement |
//! | of memory | a script | the memory does not grow |
//!
//! A call that runs out of fuel gets no grace, because Wasmtime traps at once.

use telegraft_ports::CallAbort;
use wasmtime::{StoreContextMut, WasmBacktrace};

use crate::{stack::Stack, state::GuestState};

/// Maximum fuel of a grace, enough for an interpreter to format a stack. It gets no more than the call has left.
const FUEL_MAX: u64 = 100_000_000;

/// Maximum number of statements and outputs in a grace. Code that cleans up may have a few.
const REQUESTS_MAX: u32 = 8;

/// The store of the instance that calls an import.
pub(crate) type CallerStore<'a> = StoreContextMut<'a, GuestState>;

/// Begins the grace of a call that an import has just ended, and returns the message that the guest gets as its error.
/// If the guest gets no grace, returns `Err(unwind)`, which unwinds it at once.
#[cold]
pub(crate) fn begin(mut store: CallerStore<'_>, unwind: wasmtime::Error) -> wasmtime::Result<String> {
    let call = &store.data().call;
    let cause = match &call.ended {
        Some(CallAbort::Rejected(rejection)) if call.logs_location_for(&rejection.cause) => rejection.cause.clone(),
        _ => return Err(unwind),
    };
    let stack = Stack::from_backtrace(&WasmBacktrace::capture(&store));
    // A guest with line tables needs no grace, because its Wasm stack already shows the author's code.
    if stack.as_ref().is_some_and(|stack| stack.has_sources) {
        return Err(unwind);
    }
    let call = &mut store.data_mut().call;
    call.lines.place.stack = stack;
    let unknown_fuel = None;
    call.begin_grace(&cause, unknown_fuel);
    limit_fuel(&mut store).map(|()| cause.to_string())
}

/// If a grace has begun, records the fuel that the call had left, and limits the fuel for the grace. Does nothing the
/// second time.
///
/// A grace for memory begins where the store is not at hand, so imports call this before they do anything for the
/// guest.
pub(crate) fn limit_fuel(store: &mut CallerStore<'_>) -> wasmtime::Result<()> {
    if store.data().call.grace.as_ref().is_none_or(|grace| grace.fuel_left.is_some()) {
        return Ok(());
    }
    let fuel_left = store.get_fuel()?;
    if let Some(grace) = &mut store.data_mut().call.grace {
        grace.fuel_left = Some(fuel_left);
    }
    store.set_fuel(fuel_left.min(FUEL_MAX))
}

/// Why a statement or an output is refused: during a grace, all of them are. Returns `None` outside a grace. Fails,
/// which unwinds the guest, after more than [`REQUESTS_MAX`] of them.
pub(crate) fn refusal(store: &mut CallerStore<'_>) -> wasmtime::Result<Option<String>> {
    limit_fuel(store)?;
    let Some(grace) = &mut store.data_mut().call.grace else { return Ok(None) };
    grace.requests += 1;
    wasmtime::ensure!(grace.requests <= REQUESTS_MAX, "the call has ended");
    Ok(Some(grace.why.clone()))
}
