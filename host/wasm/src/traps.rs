//! Classifies calls that ended without a reply: by a cause of our own, which is a result, or by a fault of this host.

use std::io;

use telegraft_ports::{
    CallAbort, Cause, Code, FaultKind, MachineFault, Rejection,
    cause::{Limit, Trap},
    truncate_text,
};
use wasmtime::{OutOfMemory, PoolConcurrencyLimitError, Trap as EngineTrap, WasmBacktrace};

use crate::{bindings::telegraft::machine::types, limits::HOSTCALL_BYTES_MAX, stack::without_stack};

/// Maximum bytes of a guest's failure message; the rest is cut off. The message is sent twice in headers:
/// percent-encoded, and in base64 within the details. All headers together must stay below the 16 KiB that clients
/// accept (hyper's default); otherwise clients get no answer at all.
const FAILURE_MESSAGE_BYTES_MAX: usize = 2 << 10;

/// The fault for a failure of the engine itself.
pub(crate) fn engine_fault(error: wasmtime::Error) -> MachineFault {
    MachineFault::new("the Wasm engine failed").caused_by(without_stack(error))
}

/// Classifies the error with which the engine ended a call. `fuel` was the call's limit.
pub(crate) fn classify_error(error: wasmtime::Error, fuel: u64) -> CallAbort {
    match error.downcast_ref::<EngineTrap>() {
        Some(EngineTrap::OutOfFuel) => {
            return Cause::LimitReached { limit: Limit::Fuel, max: fuel, actual: None }.into();
        }
        Some(EngineTrap::HostcallFuelExhausted) => return Cause::HandedOver { max: HOSTCALL_BYTES_MAX as u64 }.into(),
        Some(trap) => return trap_cause(*trap, /* instantiating */ false).into(),
        None => (),
    }
    // Only this host lacks the resource, so another host would come to a result.
    if is_lack_of_resources(&error) {
        return engine_fault(error).into();
    }
    if error.downcast_ref::<MachineFault>().is_some_and(|fault| fault.kind == FaultKind::Oversized) {
        return MachineFault::oversized().into();
    }
    // The remaining errors are violations of the rules for passing values to the host: pointers and lengths within the
    // memory, alignment, valid text. Only the guest's behavior decides them.
    tracing::warn!(error = error.root_cause().to_string(), "a guest broke a rule of the component model");
    Cause::Trapped { instantiating: false, trap: Trap::BrokeComponentModel }.into()
}

fn is_lack_of_resources(error: &wasmtime::Error) -> bool {
    error.is::<OutOfMemory>() || error.is::<PoolConcurrencyLimitError>() || error.is::<io::Error>()
}

/// Whether the guest has caused this error of an instantiation, which is not a trap. Only an error that was raised
/// while the guest's code ran has a backtrace, and [`classify_error`] blames the guest for the same errors in a call.
pub(crate) fn is_caused_by_guest(error: &wasmtime::Error) -> bool {
    error.is::<WasmBacktrace>() && !is_lack_of_resources(error) && !error.is::<MachineFault>()
}

/// The cause for a trap. It has a text of our own, which does not change with the engine's version. `instantiating`
/// says that the trap happened while the instance was being created, and not in a call.
pub(crate) fn trap_cause(trap: EngineTrap, instantiating: bool) -> Cause {
    let trap = match trap {
        EngineTrap::UnreachableCodeReached => Trap::Unreachable,
        EngineTrap::StackOverflow => Trap::StackOverflow,
        EngineTrap::MemoryOutOfBounds => Trap::MemoryOutOfBounds,
        EngineTrap::HeapMisaligned => Trap::Misaligned,
        EngineTrap::TableOutOfBounds | EngineTrap::IndirectCallToNull => Trap::UndefinedElement,
        EngineTrap::BadSignature => Trap::BadSignature,
        EngineTrap::IntegerOverflow => Trap::IntegerOverflow,
        EngineTrap::IntegerDivisionByZero => Trap::DivisionByZero,
        EngineTrap::BadConversionToInteger => Trap::BadConversion,
        EngineTrap::OutOfFuel => Trap::OutOfFuel,
        EngineTrap::AllocationTooLarge => Trap::AllocationTooLarge,
        _ => Trap::BrokeComponentModel,
    };
    Cause::Trapped { instantiating, trap }
}

/// The rejection for a failure that the module returned.
pub(crate) fn module_rejection(failure: &types::Failure) -> Rejection {
    use types::FailureCode as F;
    let code = match failure.code {
        F::InvalidArgument => Code::InvalidArgument,
        F::NotFound => Code::NotFound,
        F::AlreadyExists => Code::AlreadyExists,
        F::PermissionDenied => Code::PermissionDenied,
        F::FailedPrecondition => Code::FailedPrecondition,
        F::OutOfRange => Code::OutOfRange,
        F::ResourceExhausted => Code::ResourceExhausted,
        F::Unimplemented => Code::Unimplemented,
        F::Unauthenticated => Code::Unauthenticated,
        F::Aborted => Code::Aborted,
        F::Internal => Code::Internal,
    };
    Rejection::module(code, truncate_text(&failure.message, FAILURE_MESSAGE_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_only_this_host_suffers_is_no_result() {
        let system = io::Error::from(io::ErrorKind::OutOfMemory);
        for error in [wasmtime::Error::from(OutOfMemory::new(100)), system.into()] {
            assert!(matches!(classify_error(error.context("growing"), 1), CallAbort::Fault(_)));
        }
        let fuel = Cause::LimitReached { limit: Limit::Fuel, max: 7, actual: None };
        let broke = Cause::Trapped { instantiating: false, trap: Trap::BrokeComponentModel };
        for (error, cause) in [
            (wasmtime::Error::from(EngineTrap::OutOfFuel), fuel),
            (EngineTrap::HostcallFuelExhausted.into(), Cause::HandedOver { max: HOSTCALL_BYTES_MAX as u64 }),
            (wasmtime::Error::msg("list pointer is not aligned"), broke),
        ] {
            assert_eq!(classify_error(error, 7).into_rejection().unwrap().cause, cause);
        }
    }
}
