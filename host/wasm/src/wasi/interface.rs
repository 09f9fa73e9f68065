//! What all functions of WASI share: each use counts toward a limit of the call, and all resources are in one table.

use telegraft_ports::{Cause, cause::Trap};
use wasmtime::component::{ComponentNamedList, Lift, Lower, Resource, ResourceType};

use crate::{
    allocator::Interface,
    bindings::telegraft::machine::log::Level,
    grace::{self, CallerStore},
    handles::WasiObject,
    state::GuestState,
};

/// Bytes that each use of a function counts in addition to its arguments. A use costs almost no fuel, so this is what
/// limits a call to about a million of them.
pub(super) const USE_BYTES: usize = 256;

/// A handle of any resource. Wasmtime keeps apart the resources that a guest declares, so the host needs only one type.
pub(super) type Handle = Resource<WasiObject>;

/// The functions of one interface of WASI. A later definition of a name replaces an earlier one.
pub(super) struct WasiInterface<'l>(Interface<'l, GuestState>);

impl<'l> WasiInterface<'l> {
    pub(super) fn new(interface: Interface<'l, GuestState>) -> Self {
        Self(interface)
    }

    /// Offers a function that has a result.
    pub(super) fn function<P: ComponentNamedList + Lift + 'static, R: Lower + 'static>(
        &mut self,
        name: &str,
        answer: fn(CallerStore<'_>, P) -> wasmtime::Result<R>,
    ) -> wasmtime::Result<()> {
        self.0.function(name, move |mut store, params| {
            count_use(&mut store)?;
            answer(store, params)
        })
    }

    /// Offers a function that has no result.
    pub(super) fn procedure<P: ComponentNamedList + Lift + 'static>(
        &mut self,
        name: &str,
        run: fn(CallerStore<'_>, P) -> wasmtime::Result<()>,
    ) -> wasmtime::Result<()> {
        self.0.procedure(name, move |mut store, params| {
            count_use(&mut store)?;
            run(store, params)
        })
    }

    /// Offers a function that ends the call with this trap.
    pub(super) fn trapping_function(&mut self, name: &str, trap: Trap) -> wasmtime::Result<()> {
        self.0.failure(name, move |mut store| store.data_mut().trap(trap))
    }

    /// Offers a function that logs its own name, and ends the call.
    pub(super) fn unavailable_function(&mut self, interface: &str, name: &str) -> wasmtime::Result<()> {
        let line = format!("the function {name} of {interface} is not available");
        self.0.failure(name, move |mut store| {
            let state = store.data_mut();
            match state.cancel_short_read() {
                Ok(()) => {
                    state.call.lines.write(&state.module, Level::Error, &line);
                    state.trap(Trap::UnavailableWasi)
                }
                Err(unwind) => unwind,
            }
        })
    }

    /// Offers a type of resource.
    pub(super) fn resource(&mut self, name: &str) -> wasmtime::Result<()> {
        self.0.resource(name, ResourceType::host::<WasiObject>(), |state, key| state.handles.close(key))
    }
}

fn count_use(store: &mut CallerStore<'_>) -> wasmtime::Result<()> {
    grace::limit_fuel(store)?;
    store.data_mut().count_passed_bytes(USE_BYTES)
}

impl GuestState {
    /// Ends the call with a trap. The returned error only unwinds the guest.
    pub(super) fn trap(&mut self, trap: Trap) -> wasmtime::Error {
        self.end(Cause::Trapped { instantiating: self.is_instantiating, trap }.into())
    }

    /// Returns a new handle, or ends a call that has too many.
    pub(super) fn open_handle(&mut self, object: WasiObject) -> wasmtime::Result<Handle> {
        self.handles.open(object).map(Handle::new_own).ok_or_else(|| self.trap(Trap::TooManyHandles))
    }
}
