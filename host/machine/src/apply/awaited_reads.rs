//! Checks the read with which a write wants to answer (docs/modules/waiting.md). The host will run that read for the
//! write's caller, and pass its reply off as the write's.

use telegraft_ports::{Cause, cause::BadReply};
use telegraft_wasm::AwaitedRead;

use crate::state::active::ActiveModule;

/// The outcome of a client's write that has named this read. The write is committed nevertheless.
///
/// # Errors
///
/// If the read cannot answer for that write, which must then be undone.
pub(super) fn outcome(active: &ActiveModule, write: &str, read: AwaitedRead) -> Result<Cause, BadReply> {
    let service = &active.service;
    // A module without descriptors decides by itself which methods exist.
    let can_answer = service.method(write).is_none_or(|write| {
        service.method(&read.method).is_some_and(|read| read.query && read.is_unary() && read.output == write.output)
    });
    if !can_answer || active.answers_route(&read.method) {
        return Err(BadReply::NotARead);
    }
    Ok(Cause::AnsweredByRead { method: read.method, request: read.request })
}
