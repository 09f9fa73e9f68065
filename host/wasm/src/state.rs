//! The data of an instance in its Wasmtime store, and the limits on the growth of its memory.

use std::{mem, sync::Arc};

use telegraft_ports::{CallAbort, Cause, FaultKind, MachineFault, cause::Limit, memory};
use telegraft_sqlite::{Continuity, Database};
use wasmtime::ResourceLimiter;

use crate::{
    clock::MonotonicClock, engine::TABLE_ELEMENTS_MAX, handles::HandleTable, limits::InstanceLimits, lines::CallLog,
    printing::StandardStreams, random::RandomStream, replies::ReplyWishes, stack::without_stack, tokens::SecretTokens,
};

/// Bytes beyond its limit that an interpreter may take in a [`Grace`], to format a stack.
const GRACE_MEMORY_BYTES: u64 = 8 << 20;

/// The data of an instance in its Wasmtime store.
pub(crate) struct GuestState {
    pub limits: InstanceLimits,
    /// The module's label, for the guest's log lines.
    pub module: Arc<str>,
    /// The running call. Instantiation counts as one.
    pub call: CallState,
    /// Whether the running call is the instantiation.
    pub is_instantiating: bool,
    pub handles: HandleTable,
    /// The clock at the end of the instantiation. No call begins before that time.
    clock_at_start: MonotonicClock,
    memory_used: u64,
}

/// The data of one call: created when it begins, and taken out when it ends.
#[derive(Default)]
pub(crate) struct CallState {
    /// Lent to the guest; `None` during `describe` and instantiation.
    pub database: Option<Box<Database>>,
    /// Why the host ended the call; `None` if it did not.
    pub ended: Option<CallAbort>,
    /// Set if the guest still runs after that.
    pub grace: Option<Grace>,
    pub lines: CallLog,
    /// Whether memory or a table could not grow, which the guest was told.
    pub refused_growth: bool,
    /// Bytes that the guest has passed to the host.
    pub passed_bytes: usize,
    /// An upper estimate of the bytes that its alarms and calls add to the machine's data.
    pub stored_bytes: usize,
    /// The time of its context.
    pub time_us: u64,
    /// What it has asked of the import `replies`.
    pub wishes: ReplyWishes,
    /// The machine's record for the import `continuity`, once the guest has asked for it.
    pub continuity: Option<Continuity>,
    /// The monotonic clock of WASI.
    pub clock: MonotonicClock,
    /// The random bytes of WASI.
    pub random: RandomStream,
    /// The source of the import `tokens`; `None` unless the call is a write or a migration.
    pub tokens: Option<SecretTokens>,
    /// The standard output and error of WASI.
    pub streams: StandardStreams,
}

/// The time after the end of a call in which the guest may log where it was. Nothing else that it does has an effect:
/// the outcome and the costs are those at the end.
pub(crate) struct Grace {
    /// The error of every statement.
    pub why: String,
    /// The fuel that the call had left at its end. The limiter of memory cannot read it, so after a grace for memory
    /// has begun, this is `None` until the guest calls an import.
    pub fuel_left: Option<u64>,
    /// [`CallState::refused_growth`] at the call's end.
    pub refused_growth: bool,
    /// Number of statements and outputs since the call's end.
    pub requests: u32,
}

impl CallState {
    /// Whether the host logs the guest's location if the call fails for this cause. It does not for a canceled read,
    /// for a call without a database, or for a short read, which runs again as an ordinary read if it fails.
    pub(crate) fn logs_location_for(&self, cause: &Cause) -> bool {
        *cause != Cause::QueryCanceled && self.database.as_deref().is_some_and(|database| !database.is_in_short_read())
    }

    /// Begins the grace of a call that has ended for this cause. `fuel_left` is the fuel that the call had left then,
    /// or `None` if the caller cannot read it.
    pub(crate) fn begin_grace(&mut self, cause: &Cause, fuel_left: Option<u64>) {
        self.grace =
            Some(Grace { why: cause.to_string(), fuel_left, refused_growth: self.refused_growth, requests: 0 });
        self.lines.expect_error();
    }
}

impl GuestState {
    pub(crate) fn new(limits: InstanceLimits, module: Arc<str>) -> GuestState {
        GuestState {
            limits,
            module,
            call: CallState { lines: CallLog::for_instantiation(), ..CallState::default() },
            is_instantiating: true,
            handles: HandleTable::default(),
            clock_at_start: MonotonicClock::default(),
            memory_used: 0,
        }
    }

    /// Ends the instantiation, and returns its data. Each call begins with the handles that it has left.
    pub(crate) fn finish_instantiation(&mut self) -> CallState {
        self.is_instantiating = false;
        self.handles.finish_instantiation();
        self.clock_at_start = self.call.clock;
        self.finish_call()
    }

    /// Begins a call with this data.
    pub(crate) fn begin_call(&mut self, mut call: CallState) {
        call.clock = self.clock_at_start;
        call.clock.skip_to(call.time_us.saturating_mul(1_000));
        self.call = call;
    }

    /// Takes the data of the call that has ended.
    pub(crate) fn finish_call(&mut self) -> CallState {
        let mut call = mem::take(&mut self.call);
        call.streams.finish(&mut call.lines, &self.module);
        call
    }

    /// The size of the instance's memories together, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        usize::try_from(self.memory_used).unwrap_or(usize::MAX)
    }

    /// Ends the guest's call for `reason`. The returned error only unwinds the guest.
    pub(crate) fn end(&mut self, reason: CallAbort) -> wasmtime::Error {
        // A host that lacks memory must halt, also in the grace of a call.
        if matches!(&reason, CallAbort::Fault(fault) if fault.kind == FaultKind::Oversized) {
            self.call.ended = None;
        }
        self.call.ended.get_or_insert(reason);
        wasmtime::Error::msg("the host ended the call")
    }

    /// Ends a call whose memory would grow to `used` bytes, beyond its limit. An error unwinds the guest at once.
    ///
    /// An interpreter gets a [`Grace`] instead, and the result says whether its memory grows. At first it does not, so
    /// that the interpreter raises its own error. Once the interpreter has called the host, the memory may grow a
    /// little, to format a stack.
    #[cold]
    fn exceed_memory(&mut self, used: u64) -> wasmtime::Result<bool> {
        let max = self.limits.memory_bytes;
        let cause = Cause::LimitReached { limit: Limit::MemoryBytes, max, actual: None };
        let unwind = self.end(cause.clone().into());
        let gets_grace = self.call.lines.is_script && self.call.logs_location_for(&cause);
        if !gets_grace {
            return Err(unwind);
        }
        let Some(grace) = &self.call.grace else {
            let unknown_fuel = None;
            self.call.begin_grace(&cause, unknown_fuel);
            return Ok(false);
        };
        let has_called_host = grace.fuel_left.is_some();
        if !has_called_host {
            Ok(false)
        } else if used - max <= GRACE_MEMORY_BYTES {
            Ok(true)
        } else {
            Err(unwind)
        }
    }
}

/// Failed growth ends the call, whatever the guest does then. To a guest, running out of memory looks like a
/// panic at an arbitrary point, and its handling of that would also have to be equal on all replicas.
impl ResourceLimiter for GuestState {
    fn memory_growing(&mut self, current: usize, desired: usize, maximum: Option<usize>) -> wasmtime::Result<bool> {
        if maximum.is_some_and(|max| desired > max) {
            // This exceeds the module's own declared maximum, or that of 32-bit addresses. The guest gets -1 on every
            // host.
            self.call.refused_growth = true;
            return Ok(false);
        }
        let used = self.memory_used.saturating_add((desired.saturating_sub(current)) as u64);
        if used > self.limits.memory_bytes && !self.exceed_memory(used)? {
            return Ok(false);
        }
        if !memory::grow(used - self.memory_used) {
            return Err(self.end(MachineFault::oversized().into()));
        }
        self.memory_used = used;
        Ok(true)
    }

    fn memory_grow_failed(&mut self, error: wasmtime::Error) -> wasmtime::Result<()> {
        // `memory_growing` has allowed the growth, so the operating system refused it. (Only memories with pages of one
        // byte could fail earlier, and the engine does not accept these.)
        Err(self.end(exhaustion_fault("this host could not give a guest memory", error)))
    }

    fn table_growing(&mut self, _current: usize, desired: usize, maximum: Option<usize>) -> wasmtime::Result<bool> {
        let grows = desired <= TABLE_ELEMENTS_MAX && maximum.is_none_or(|max| desired <= max);
        self.call.refused_growth |= !grows;
        Ok(grows)
    }

    fn table_grow_failed(&mut self, error: wasmtime::Error) -> wasmtime::Result<()> {
        Err(self.end(exhaustion_fault("this host could not give a guest a table", error)))
    }
}

/// The end of a call for which this host lacks memory. Another host may have enough.
pub(crate) fn exhaustion_fault(what: &str, error: wasmtime::Error) -> CallAbort {
    MachineFault::new(what).caused_by(without_stack(error)).with_kind(FaultKind::Exhausted).into()
}

#[cfg(test)]
mod tests {
    use wasmtime::{Engine, Memory, MemoryType, Store};

    use super::*;

    #[test]
    fn a_guest_is_told_that_its_memory_cannot_grow_beyond_its_type() {
        let limits = InstanceLimits { memory_bytes: u64::MAX, ..InstanceLimits::DEFAULT };
        let mut store = Store::new(&Engine::default(), GuestState::new(limits, Arc::from("a 1")));
        store.limiter(|state| state);
        let memory = Memory::new(&mut store, MemoryType::new(1, None).unwrap()).unwrap();
        assert!(memory.grow(&mut store, 1 << 16).is_err());
        assert!(store.data().call.refused_growth && store.data().call.ended.is_none());
    }
}
