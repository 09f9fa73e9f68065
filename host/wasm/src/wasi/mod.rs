//! A deterministic WASI 0.2, for the components of ordinary toolchains. It reaches nothing outside of the call.
//!
//! Toolchains import all of WASI, although most of it cannot be reached without an open file or socket. So a module is
//! linked by its own imports: each function ends the call, unless one of these files defines it.
//!
//! | module | what it is |
//! |---|---|
//! | `interface` | what all functions share: their cost, and handles |
//! | `clocks` | the clocks, and waiting for them |
//! | `random` | random bytes |
//! | `streams` | standard input, output and error |
//! | `system` | the environment, terminals, folders and `exit` |
//! | `sockets` | the errors of the network |

mod clocks;
mod interface;
mod random;
mod sockets;
mod streams;
mod system;

use wasmtime::component::{Component, Linker, Type, types::ComponentItem};

use self::interface::WasiInterface;
use crate::{allocator::Imports, state::GuestState};

/// Defines the functions of an interface that do something.
type Offer = fn(&mut WasiInterface<'_>) -> wasmtime::Result<()>;

/// The interfaces that a module may import. Whether a module is accepted is a result, so none may be removed.
const INTERFACES: &[(&str, Offer)] = &[
    ("wasi:cli/environment", system::offer_environment),
    ("wasi:cli/exit", system::offer_exit),
    ("wasi:cli/stderr", streams::offer_standard_streams),
    ("wasi:cli/stdin", streams::offer_standard_streams),
    ("wasi:cli/stdout", streams::offer_standard_streams),
    ("wasi:cli/terminal-input", offer_nothing),
    ("wasi:cli/terminal-output", offer_nothing),
    ("wasi:cli/terminal-stderr", system::offer_terminals),
    ("wasi:cli/terminal-stdin", system::offer_terminals),
    ("wasi:cli/terminal-stdout", system::offer_terminals),
    ("wasi:clocks/monotonic-clock", clocks::offer_monotonic_clock),
    ("wasi:clocks/wall-clock", clocks::offer_wall_clock),
    ("wasi:filesystem/preopens", system::offer_folders),
    ("wasi:filesystem/types", offer_nothing),
    ("wasi:http/outgoing-handler", offer_nothing),
    ("wasi:http/types", offer_nothing),
    ("wasi:io/error", offer_nothing),
    ("wasi:io/poll", clocks::offer_polling),
    ("wasi:io/streams", streams::offer_stream_methods),
    ("wasi:random/insecure", random::offer_insecure),
    ("wasi:random/insecure-seed", random::offer_seed),
    ("wasi:random/random", random::offer_random),
    ("wasi:sockets/instance-network", sockets::offer_network),
    ("wasi:sockets/ip-name-lookup", sockets::offer_name_lookup),
    ("wasi:sockets/network", offer_nothing),
    ("wasi:sockets/tcp", offer_nothing),
    ("wasi:sockets/tcp-create-socket", sockets::offer_socket_creation),
    ("wasi:sockets/udp", offer_nothing),
    ("wasi:sockets/udp-create-socket", sockets::offer_socket_creation),
];

#[allow(clippy::unnecessary_wraps, reason = "it is an `Offer`")]
fn offer_nothing(_: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    Ok(())
}

/// The offer for an import such as `wasi:io/poll@0.2.3`; `None` if that is not an interface of WASI 0.2.
fn offer_for(import: &str) -> Option<Offer> {
    let (interface, patch_version) = import.split_once("@0.2.")?;
    // This refuses release candidates, whose types differ, and bounds the number of a module's imports.
    patch_version.parse::<u8>().ok()?;
    INTERFACES.iter().find(|(name, _)| *name == interface).map(|(_, offer)| *offer)
}

/// Whether this import is an interface of WASI 0.2.
pub(crate) fn is_interface(import: &str) -> bool {
    offer_for(import).is_some()
}

/// Returns a linker with all that `contract` offers, and with the component's imports of WASI.
pub(crate) fn linker_for(component: &Component, contract: &Linker<GuestState>) -> wasmtime::Result<Linker<GuestState>> {
    let engine = contract.engine();
    let mut imports = Imports::extending(contract);
    let component_type = component.component_type();
    for (import_name, import) in component_type.imports(engine) {
        let Some(offer) = offer_for(import_name) else { continue };
        let ComponentItem::ComponentInstance(instance) = import.ty else { continue };
        let mut interface = WasiInterface::new(imports.interface(import_name)?);
        for (name, item) in instance.exports(engine) {
            match item.ty {
                ComponentItem::Resource(_) => interface.resource(name)?,
                ComponentItem::ComponentFunc(_) => interface.unavailable_function(import_name, name)?,
                _ => (),
            }
        }
        offer(&mut interface)?;
        // Wasmtime lets a guest declare `own` where the host expects `borrow`, and then removes the handle without
        // telling the host. No function that does something takes an owned handle. An unavailable one never reads its
        // arguments, and ends the instance.
        for (name, item) in instance.exports(engine) {
            if let ComponentItem::ComponentFunc(function) = item.ty
                && function.params().any(|(_, parameter)| has_owned_handle(&parameter))
            {
                interface.unavailable_function(import_name, name)?;
            }
        }
    }
    Ok(imports.finish())
}

/// Whether a value of this type can contain an owned handle. Validation has bounded the type's depth and size.
fn has_owned_handle(value_type: &Type) -> bool {
    let is_in_payload = |payload: Option<Type>| payload.as_ref().is_some_and(has_owned_handle);
    match value_type {
        Type::Own(_) => true,
        Type::List(list) => has_owned_handle(&list.ty()),
        Type::Option(option) => has_owned_handle(&option.ty()),
        Type::Tuple(tuple) => tuple.types().any(|item| has_owned_handle(&item)),
        Type::Record(record) => record.fields().any(|field| has_owned_handle(&field.ty)),
        Type::Variant(variant) => variant.cases().any(|case| is_in_payload(case.ty)),
        Type::Result(result) => is_in_payload(result.ok()) || is_in_payload(result.err()),
        _ => false,
    }
}
