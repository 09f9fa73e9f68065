//! What a program learns about its system from `wasi:cli` and `wasi:filesystem`: there is nothing.

use telegraft_ports::cause::Trap;

use super::interface::{Handle, WasiInterface};

pub(super) fn offer_environment(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("get-environment", |_, ()| Ok(Vec::<(String, String)>::new()))?;
    interface.function("get-arguments", |_, ()| Ok(Vec::<String>::new()))?;
    interface.function("initial-cwd", |_, ()| Ok(None::<String>))
}

/// A call that exits has no reply, so it fails with any status.
pub(super) fn offer_exit(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.trapping_function("exit", Trap::Exited)?;
    interface.trapping_function("exit-with-code", Trap::Exited)
}

pub(super) fn offer_terminals(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    for name in ["get-terminal-stdin", "get-terminal-stdout", "get-terminal-stderr"] {
        interface.function(name, |_, ()| Ok(None::<Handle>))?;
    }
    Ok(())
}

/// Every path is looked up in one of these folders. Without any, the guest's own library fails to open a file.
pub(super) fn offer_folders(interface: &mut WasiInterface<'_>) -> wasmtime::Result<()> {
    interface.function("get-directories", |_, ()| Ok(Vec::<(Handle, String)>::new()))
}
