//! `wasi:sockets`. No socket can be created, and no name can be resolved.

use wasmtime::component::{ComponentType, Lift, Lower, WasmStr};

use super::interface::{Handle, WasiInterface};
use crate::handles::WasiObject;

#[derive(Clone, Copy, ComponentType, Lift)]
#[component(enum)]
#[repr(u8)]
#[allow(dead_code, reason = "only guests make its values")]
enum AddressFamily {
    #[component(name = "ipv4")]
    Ipv4,
    #[component(name = "ipv6")]
    Ipv6,
}

#[derive(Clone, Copy, ComponentType, Lower)]
#[component(enum)]
#[repr(u8)]
#[allow(dead_code, reason = "all cases are a part of the type that guests import")]
enum ErrorCode {
    #[component(name = "unknown")]
    Unknown,
    #[component(name = "access-denied")]
    AccessDenied,
    #[component(name = "not-supported")]
    NotSupported,
    #[component(name = "invalid-argument")]
    InvalidArgument,
    #[component(name = "out-of-memory")]
    OutOfMemory,
    #[component(name = "timeout")]
    Timeout,
    #[component(name = "concurrency-conflict")]
    ConcurrencyConflict,
    #[component(name = "not-in-progress")]
    NotInProgress,
    #[component(name = "would-block")]
    WouldBlock,
    #[component(name = "invalid-state")]
    InvalidState,
    #[component(name = "new-socket-limit")]
    NewSocketLimit,
    #[component(name = "address-not-bindable")]
    AddressNotBindable,
    #[component(name = "address-in-use")]
    AddressInUse,
    #[component(name = "remote-unreachable")]
    RemoteUnreachable,
    #[component(name = "connection-refused")]
    ConnectionRefused,
    #[component(name = "connection-reset")]
    ConnectionReset,
    #[component(name = "connection-aborted")]
    ConnectionAborted,
    #[component(name = "datagram-too-large")]
    DatagramTooLarge,
    #[component(name = "name-unresolvable")]
    NameUnresolvable,
    #[component(name = "temporary-resolver-failure")]
    TemporaryResolverFailure,
    #[component(name = "permanent-resolver-failure")]
    PermanentResolverFailure,
}

pub(super) fn offer_network(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("instance-network", |mut store, ()| store.data_mut().open_handle(WasiObject::Network))
}

pub(super) fn offer_socket_creation(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    for name in ["create-tcp-socket", "create-udp-socket"] {
        interface.function(name, |_, _: (AddressFamily,)| Ok(Err::<Handle, _>(ErrorCode::AccessDenied)))?;
    }
    Ok(())
}

pub(super) fn offer_name_lookup(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    // A `WasmStr` stays in the guest's memory, so the length of the name costs nothing.
    interface.function("resolve-addresses", |_, _: (Handle, WasmStr)| {
        Ok(Err::<Handle, _>(ErrorCode::PermanentResolverFailure))
    })
}
