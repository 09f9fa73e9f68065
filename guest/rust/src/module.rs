//! The [`Module`] trait, and the macros that export a type as a component.

#[cfg(target_family = "wasm")]
use crate::store::HostStore;
use crate::{Context, Failure, Store};

/// A state machine: the functions that the host calls. Usually [`module!`](macro@crate::module) implements this trait,
/// for a type that implements the methods of a service.
///
/// All changes of a call are rolled back if it returns a [`Failure`].
pub trait Module {
    /// Name of the module, which identifies its data: 1 to 64 bytes without white space.
    const NAME: &'static str;
    /// Version of the module, for people.
    const VERSION: &'static str;
    /// Version of the module's schema. [`Module::init`] is called when it increases.
    const SCHEMA: u32;
    /// A serialized `google.protobuf.FileDescriptorSet` of the module's service; empty if there is
    /// none.
    const SERVICE: &'static [u8];

    /// Creates the tables (`from_schema` is `None`), or migrates them from schema version `from_schema`. Called if the
    /// module's name is new to the machine, or its schema version has increased.
    ///
    /// # Errors
    ///
    /// After any failure the old module stays active, and all data is unchanged.
    fn init(store: &dyn Store, context: &Context, from_schema: Option<u32>) -> Result<(), Failure>;

    /// Applies one write. `method` is the full gRPC method name ("chat.v1.Chat/SendMessage").
    ///
    /// # Errors
    ///
    /// Any failure is returned to the client, and all changes are rolled back.
    fn apply(store: &dyn Store, context: &Context, method: &str, command: &[u8]) -> Result<Vec<u8>, Failure>;

    /// Answers one read. The store refuses statements that write. The context is that of the newest applied entry,
    /// with the read's own caller and the present time.
    ///
    /// # Errors
    ///
    /// Any failure is returned to the client.
    fn query(store: &dyn Store, context: &Context, method: &str, request: &[u8]) -> Result<Vec<u8>, Failure>;
}

/// A module that can migrate its data back for an older version of itself.
pub trait Downgrade: Module {
    /// Migrates the data back to schema version `to_schema`, which the older version uses. Called
    /// on the newer version, in the entry that rolls the machine back.
    ///
    /// # Errors
    ///
    /// After any failure everything is unchanged.
    fn downgrade(store: &dyn Store, context: &Context, to_schema: u32) -> Result<(), Failure>;
}

/// Exports a type that implements [`Module`] from the component. In native builds it expands to nothing. (Not needed
/// with [`module!`](macro@crate::module).)
#[macro_export]
macro_rules! export {
    ($module:ty) => {
        #[cfg(target_family = "wasm")]
        #[allow(unsafe_code, reason = "the canonical ABI's entry points")]
        const _: () = {
            type Component = $crate::Component<$module>;
    $crate::bindings::export_state_machine!(Component with_types_in $crate::bindings);
        };
    };
}

/// Like [`export!`], for a type that also implements [`Downgrade`].
#[macro_export]
macro_rules! export_reversible {
    ($module:ty) => {
        #[cfg(target_family = "wasm")]
        #[allow(unsafe_code, reason = "the canonical ABI's entry points")]
        const _: () = {
            type Component = $crate::Component<$module>;
    $crate::bindings::export_state_machine!(Component with_types_in $crate::bindings);
    $crate::bindings::reversible::export_downgrade!(Component with_types_in $crate::bindings::reversible);
        };
    };
}

/// Implements the generated exports for a [`Module`]; see [`export!`] and [`export_reversible!`].
#[cfg(target_family = "wasm")]
pub struct Component<M>(std::marker::PhantomData<M>);

#[cfg(target_family = "wasm")]
impl<M: Module> crate::bindings::exports::telegraft::machine::machine::Guest for Component<M> {
    fn describe() -> crate::bindings::exports::telegraft::machine::machine::Description {
        crate::bindings::exports::telegraft::machine::machine::Description {
            name: M::NAME.into(),
            version: M::VERSION.into(),
            schema: M::SCHEMA,
            service: M::SERVICE.into(),
        }
    }

    fn init(context: Context, from_schema: Option<u32>) -> Result<(), Failure> {
        enter(&context, false);
        M::init(&HostStore, &context, from_schema)
    }

    fn apply(context: Context, method: String, command: Vec<u8>) -> Result<Vec<u8>, Failure> {
        enter(&context, false);
        M::apply(&HostStore, &context, &method, &command)
    }

    fn query(context: Context, method: String, request: Vec<u8>) -> Result<Vec<u8>, Failure> {
        enter(&context, true);
        M::query(&HostStore, &context, &method, &request)
    }
}

#[cfg(target_family = "wasm")]
impl<M: Downgrade> crate::bindings::reversible::exports::telegraft::machine::downgrade::Guest for Component<M> {
    fn downgrade(context: Context, to_schema: u32) -> Result<(), Failure> {
        enter(&context, false);
        M::downgrade(&HostStore, &context, to_schema)
    }
}

/// Begins a call. Has the messages of panics written to the host's log: a panic becomes a trap, which has no message.
#[cfg(target_family = "wasm")]
#[cfg_attr(not(telegraft_build), allow(unused_variables))]
fn enter(context: &Context, is_read: bool) {
    #[cfg(telegraft_build)]
    crate::system::enter(context, is_read);
    // A closure without captures is boxed without an allocation, so this takes only two writes to memory.
    std::panic::set_hook(Box::new(|panic| {
        #[cfg(telegraft_build)]
        let panic = crate::system::describe(panic);
        crate::log(crate::Level::Error, &panic.to_string());
    }));
}
