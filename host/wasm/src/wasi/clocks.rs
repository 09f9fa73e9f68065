//! `wasi:clocks` and `wasi:io/poll`. The wall clock stands at the entry's time, like that of SQL. Nothing waits: the
//! [monotonic clock](crate::clock) jumps to the end of the wait instead.

use telegraft_ports::cause::Trap;
use wasmtime::component::{ComponentType, Lower, WasmList};

use super::interface::{Handle, USE_BYTES, WasiInterface};
use crate::{
    clock::TICK_NS,
    grace::CallerStore,
    handles::{HANDLES_MAX, WasiObject},
    state::GuestState,
};

#[derive(ComponentType, Lower)]
#[component(record)]
struct Datetime {
    seconds: u64,
    nanoseconds: u32,
}

impl Datetime {
    fn from_microseconds(time_us: u64) -> Self {
        let time = std::time::Duration::from_micros(time_us);
        Self { seconds: time.as_secs(), nanoseconds: time.subsec_nanos() }
    }
}

pub(super) fn offer_wall_clock(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("now", |store, ()| Ok(Datetime::from_microseconds(store.data().call.time_us)))?;
    interface.function("resolution", |_, ()| Ok(Datetime::from_microseconds(1)))
}

pub(super) fn offer_monotonic_clock(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("now", |mut store, ()| Ok(store.data_mut().call.clock.read()))?;
    interface.function("resolution", |_, ()| Ok(TICK_NS))?;
    interface.function("subscribe-instant", |mut store, (ready_ns,): (u64,)| {
        store.data_mut().open_handle(WasiObject::Pollable { ready_ns })
    })?;
    interface.function("subscribe-duration", |mut store, (duration_ns,): (u64,)| {
        let ready_ns = store.data().call.clock.after(duration_ns);
        store.data_mut().open_handle(WasiObject::Pollable { ready_ns })
    })
}

pub(super) fn offer_polling(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("[method]pollable.ready", |mut store, (pollable,): (Handle,)| {
        let state = store.data_mut();
        Ok(ready_time_ns(state, &pollable)? <= state.call.clock.read())
    })?;
    interface.procedure("[method]pollable.block", |mut store, (pollable,): (Handle,)| {
        let state = store.data_mut();
        let ready_ns = ready_time_ns(state, &pollable)?;
        state.call.clock.skip_to(ready_ns);
        Ok(())
    })?;
    interface.function("poll", |store, (pollables,): (WasmList<Handle>,)| poll(store, &pollables))
}

/// Skips to the time at which the first of the pollables is ready, and returns the positions of all that are then.
fn poll(mut store: CallerStore<'_>, pollables: &WasmList<Handle>) -> wasmtime::Result<Vec<u32>> {
    if pollables.len() > HANDLES_MAX {
        return Err(store.data_mut().trap(Trap::TooManyHandles));
    }
    store.data_mut().count_passed_bytes(pollables.len() * USE_BYTES)?;
    let pollables: Vec<Handle> = pollables.iter(&mut store)?.collect::<wasmtime::Result<_>>()?;
    let state = store.data_mut();
    let times_ns: Vec<u64> =
        pollables.iter().map(|pollable| ready_time_ns(state, pollable)).collect::<wasmtime::Result<_>>()?;
    // WASI demands a trap for an empty list, for which a guest would wait forever.
    let first_ns = times_ns.iter().min().ok_or_else(|| state.trap(Trap::BrokeComponentModel))?;
    state.call.clock.skip_to(*first_ns);
    let ready = (0..).zip(times_ns).filter(|(_, time_ns)| state.call.clock.has_reached(*time_ns));
    Ok(ready.map(|(position, _)| position).collect())
}

fn ready_time_ns(state: &mut GuestState, pollable: &Handle) -> wasmtime::Result<u64> {
    match state.handles.get(pollable.rep()) {
        Some(WasiObject::Pollable { ready_ns }) => Ok(ready_ns),
        _ => Err(state.trap(Trap::BrokeComponentModel)),
    }
}
