//! `wasi:io/streams`, and the only three streams that exist. The standard input is at its end. The standard output and
//! error are [the module's log](crate::printing), and are always ready.

use std::iter;

use telegraft_ports::cause::Trap;
use wasmtime::component::{ComponentType, Lower};

use super::interface::{Handle, WasiInterface};
use crate::{grace::CallerStore, handles::WasiObject};

/// Bytes that `check-write` permits. A larger write works too.
const PERMITTED_BYTES: u64 = 64 << 10;

#[derive(ComponentType, Lower)]
#[component(variant)]
enum StreamError {
    #[allow(dead_code, reason = "it is a part of the type that guests import")]
    #[component(name = "last-operation-failed")]
    LastOperationFailed(Handle),
    #[component(name = "closed")]
    Closed,
}

type StreamResult<T> = Result<T, StreamError>;

pub(super) fn offer_standard_streams(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("get-stdin", |mut store, ()| store.data_mut().open_handle(WasiObject::StandardInput))?;
    interface.function("get-stdout", |mut store, ()| store.data_mut().open_handle(WasiObject::StandardOutput))?;
    interface.function("get-stderr", |mut store, ()| store.data_mut().open_handle(WasiObject::StandardError))
}

pub(super) fn offer_stream_methods(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    for name in ["[method]input-stream.subscribe", "[method]output-stream.subscribe"] {
        interface.function(name, |mut store, _: (Handle,)| {
            store.data_mut().open_handle(WasiObject::Pollable { ready_ns: 0 })
        })?;
    }
    offer_reading(interface)?;
    offer_writing(interface)
}

fn offer_reading(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    for name in ["[method]input-stream.read", "[method]input-stream.blocking-read"] {
        interface.function(name, |_, _: (Handle, u64)| Ok(StreamResult::<Vec<u8>>::Err(StreamError::Closed)))?;
    }
    for name in ["[method]input-stream.skip", "[method]input-stream.blocking-skip"] {
        interface.function(name, |_, _: (Handle, u64)| Ok(StreamResult::<u64>::Err(StreamError::Closed)))?;
    }
    for name in ["[method]output-stream.splice", "[method]output-stream.blocking-splice"] {
        interface.function(name, |_, _: (Handle, Handle, u64)| Ok(StreamResult::<u64>::Err(StreamError::Closed)))?;
    }
    Ok(())
}

fn offer_writing(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("[method]output-stream.check-write", |_, _: (Handle,)| Ok(StreamResult::Ok(PERMITTED_BYTES)))?;
    for name in ["[method]output-stream.write", "[method]output-stream.blocking-write-and-flush"] {
        interface.function(name, |store, (stream, bytes): (Handle, Vec<u8>)| {
            print(store, &stream, bytes.into_iter()).map(StreamResult::Ok)
        })?;
    }
    for name in ["[method]output-stream.write-zeroes", "[method]output-stream.blocking-write-zeroes-and-flush"] {
        interface.function(name, |store, (stream, count): (Handle, u64)| {
            let zeros = iter::repeat_n(0, usize::try_from(count).unwrap_or(usize::MAX));
            print(store, &stream, zeros).map(StreamResult::Ok)
        })?;
    }
    for name in ["[method]output-stream.flush", "[method]output-stream.blocking-flush"] {
        interface.function(name, |_, _: (Handle,)| Ok(StreamResult::Ok(())))?;
    }
    Ok(())
}

fn print(
    mut store: CallerStore<'_>,
    stream: &Handle,
    bytes: impl ExactSizeIterator<Item = u8>,
) -> wasmtime::Result<()> {
    let state = store.data_mut();
    state.count_passed_bytes(bytes.len())?;
    state.cancel_short_read()?;
    let buffer = match state.handles.get(stream.rep()) {
        Some(WasiObject::StandardOutput) => &mut state.call.streams.output,
        Some(WasiObject::StandardError) => &mut state.call.streams.error,
        _ => return Err(state.trap(Trap::BrokeComponentModel)),
    };
    buffer.print(bytes, &mut state.call.lines, &state.module);
    Ok(())
}
