//! [`AnyType`], the parameters and the result of an import that only ends the call.

use std::mem::MaybeUninit;

use wasmtime::component::{
    __internal::{CanonicalAbiInfo, InstanceType, InterfaceType, LiftContext, LowerContext},
    ComponentNamedList, ComponentType, Lift, Lower,
};

/// Fits whatever parameters and results a guest declares, and is never read or written. Wasmtime's own dynamic values
/// would copy the guest's arguments first, at many times their size.
pub(crate) struct AnyType;

// SAFETY: the check exists so that a value is not read or written with the layout of another type. This type has no
// bytes, and touches none.
#[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
unsafe impl ComponentType for AnyType {
    type Lower = <() as ComponentType>::Lower;

    const ABI: CanonicalAbiInfo = <()>::ABI;

    fn typecheck(_: &InterfaceType, _: &InstanceType<'_>) -> wasmtime::Result<()> {
        Ok(())
    }
}

// SAFETY: see above.
#[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
unsafe impl ComponentNamedList for AnyType {}

// SAFETY: see above.
#[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
unsafe impl Lift for AnyType {
    fn linear_lift_from_flat(_: &mut LiftContext<'_>, _: InterfaceType, _: &Self::Lower) -> wasmtime::Result<Self> {
        Ok(Self)
    }

    fn linear_lift_from_memory(_: &mut LiftContext<'_>, _: InterfaceType, _: &[u8]) -> wasmtime::Result<Self> {
        Ok(Self)
    }
}

// SAFETY: lowering always fails, so no guest gets a result that was not written.
#[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
unsafe impl Lower for AnyType {
    fn linear_lower_to_flat<T>(
        &self,
        _: &mut LowerContext<'_, T>,
        _: InterfaceType,
        _: &mut MaybeUninit<Self::Lower>,
    ) -> wasmtime::Result<()> {
        wasmtime::bail!("the import has no result")
    }

    fn linear_lower_to_memory<T>(
        &self,
        _: &mut LowerContext<'_, T>,
        _: InterfaceType,
        _: usize,
    ) -> wasmtime::Result<()> {
        wasmtime::bail!("the import has no result")
    }
}
