//! Keeps the host's own stack frames out of a guest's stack limit.
//!
//! To return rows or an error from an import, Wasmtime calls the guest's allocator. That call would get what is left of
//! the guest's stack, less the host's frames in between, whose size depends on how the host was compiled. Near the
//! limit, one build would trap and another would not. So the allocator gets a stack limit of its own. It cannot call
//! imports, so a guest needs at most twice its stack.
//!
//! [`Imports`] is the only way to offer a function, and it does this for every result. clippy.toml forbids the others.

use std::{mem::MaybeUninit, ptr::NonNull};

use wasmtime::{
    Engine, StoreContextMut,
    component::{
        __internal::{
            CanonicalAbiInfo, InstanceType, InterfaceType, LowerContext,
            wasmtime_environ::{HostPtr, PtrSize as _},
        },
        ComponentNamedList, ComponentType, Lift, Linker, LinkerInstance, Lower, ResourceType,
    },
};

use crate::any_type::AnyType;

/// The limit while no guest runs. Wasmtime sets a new one at the next call of a guest.
const NO_LIMIT: usize = usize::MAX;

/// The functions that guests may import. `T` is the data of an instance.
pub(crate) struct Imports<T: 'static>(Linker<T>);

/// The functions of one interface.
pub(crate) struct Interface<'l, T: 'static>(LinkerInstance<'l, T>);

#[allow(clippy::disallowed_methods, reason = "this is the one place")]
impl<T> Imports<T> {
    pub(crate) fn new(engine: &Engine) -> Self {
        Self(Linker::new(engine))
    }

    /// Begins with all that `base` offers. A later definition of a name replaces an earlier one.
    pub(crate) fn extending(base: &Linker<T>) -> Self {
        let mut linker = base.clone();
        linker.allow_shadowing(true);
        Self(linker)
    }

    pub(crate) fn interface(&mut self, name: &str) -> wasmtime::Result<Interface<'_, T>> {
        self.0.instance(name).map(Interface)
    }

    pub(crate) fn finish(self) -> Linker<T> {
        self.0
    }
}

impl<T> Interface<'_, T> {
    /// Offers a function that has a result. The guest's allocator gets a stack limit of its own while it takes that
    /// result.
    pub(crate) fn function<P: ComponentNamedList + Lift + 'static, R: Lower + 'static>(
        &mut self,
        name: &str,
        answer: impl Fn(StoreContextMut<'_, T>, P) -> wasmtime::Result<R> + Send + Sync + 'static,
    ) -> wasmtime::Result<()> {
        self.0.func_wrap(name, move |store, params| Ok((OnOwnStack(answer(store, params)?),)))
    }

    /// Offers a function that has no result, and so never calls the guest's allocator.
    pub(crate) fn procedure<P: ComponentNamedList + Lift + 'static>(
        &mut self,
        name: &str,
        run: impl Fn(StoreContextMut<'_, T>, P) -> wasmtime::Result<()> + Send + Sync + 'static,
    ) -> wasmtime::Result<()> {
        self.0.func_wrap(name, run)
    }

    /// Offers a function of any type, which always unwinds the guest.
    pub(crate) fn failure(
        &mut self,
        name: &str,
        fail: impl Fn(StoreContextMut<'_, T>) -> wasmtime::Error + Send + Sync + 'static,
    ) -> wasmtime::Result<()> {
        self.0.func_wrap(name, move |store, _: AnyType| Err::<AnyType, _>(fail(store)))
    }

    /// Offers a type of resource. `close` gets the key of each handle that the guest drops.
    pub(crate) fn resource(&mut self, name: &str, ty: ResourceType, close: fn(&mut T, u32)) -> wasmtime::Result<()> {
        self.0.resource(name, ty, move |mut store, key| {
            close(store.data_mut(), key);
            Ok(())
        })
    }
}

/// The result of an import. To the guest it is a `T`.
struct OnOwnStack<T>(T);

/// Runs `lower`, which copies a result into the guest. Each call of the guest within `lower` gets a whole stack,
/// because Wasmtime sets a new limit when it finds none.
#[allow(unsafe_code, reason = "Wasmtime has no other way to its stack limit")]
fn with_own_stack_limit<T, R>(cx: &mut LowerContext<'_, T>, lower: impl FnOnce(&mut LowerContext<'_, T>) -> R) -> R {
    // SAFETY: these are the offsets by which compiled code finds the limit. The store outlives `cx`, and only this
    // thread uses it.
    let limit = unsafe {
        let context = cx.instance().vmctx().byte_add(HostPtr.vmcomponent().store_context().into());
        context.cast::<NonNull<usize>>().read().byte_add(HostPtr.vm_store_context().stack_limit().into())
    };
    // SAFETY: see above. The guest's waiting frames go on only after the limit is back; after a panic they never do.
    let callers_limit = unsafe { limit.replace(NO_LIMIT) };
    let result = lower(cx);
    // SAFETY: see above.
    unsafe { limit.write(callers_limit) };
    result
}

// SAFETY: the traits require that layout, check and lowering describe one type. All three are those of `V`.
#[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
unsafe impl<V: ComponentType> ComponentType for OnOwnStack<V> {
    type Lower = V::Lower;

    const ABI: CanonicalAbiInfo = V::ABI;

    fn typecheck(ty: &InterfaceType, types: &InstanceType<'_>) -> wasmtime::Result<()> {
        V::typecheck(ty, types)
    }
}

// SAFETY: see above.
#[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
unsafe impl<V: Lower> Lower for OnOwnStack<V> {
    fn linear_lower_to_flat<T>(
        &self,
        cx: &mut LowerContext<'_, T>,
        ty: InterfaceType,
        dst: &mut MaybeUninit<Self::Lower>,
    ) -> wasmtime::Result<()> {
        with_own_stack_limit(cx, |cx| self.0.linear_lower_to_flat(cx, ty, dst))
    }

    fn linear_lower_to_memory<T>(
        &self,
        cx: &mut LowerContext<'_, T>,
        ty: InterfaceType,
        offset: usize,
    ) -> wasmtime::Result<()> {
        with_own_stack_limit(cx, |cx| self.0.linear_lower_to_memory(cx, ty, offset))
    }
}
