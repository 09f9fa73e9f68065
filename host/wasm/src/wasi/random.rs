//! `wasi:random`. All its functions draw from the call's one [stream](crate::random).

use super::interface::WasiInterface;
use crate::grace::CallerStore;

/// Bytes that each random byte counts, because computing it takes far longer than copying it. This limits a call to
/// less than 16 MiB of them.
const RANDOM_BYTE_WEIGHT: usize = 16;

pub(super) fn offer_random(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("get-random-bytes", |store, (count,): (u64,)| random_bytes(store, count))?;
    interface.function("get-random-u64", |mut store, ()| Ok(store.data_mut().call.random.next_number()))
}

pub(super) fn offer_insecure(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("get-insecure-random-bytes", |store, (count,): (u64,)| random_bytes(store, count))?;
    interface.function("get-insecure-random-u64", |mut store, ()| Ok(store.data_mut().call.random.next_number()))
}

pub(super) fn offer_seed(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("insecure-seed", |mut store, ()| {
        let random = &mut store.data_mut().call.random;
        Ok((random.next_number(), random.next_number()))
    })
}

fn random_bytes(mut store: CallerStore<'_>, count: u64) -> wasmtime::Result<Vec<u8>> {
    let state = store.data_mut();
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    state.count_passed_bytes(count.saturating_mul(RANDOM_BYTE_WEIGHT))?;
    let mut bytes = vec![0; count];
    state.call.random.fill(&mut bytes);
    Ok(bytes)
}
