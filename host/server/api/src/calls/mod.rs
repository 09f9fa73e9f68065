//! Writes and reads of a machine. `machines::calls` has the checks that all of them pass. They come by method name and
//! bytes (`by_name`), in a `stream`, or through the module's own service (`native`). A write whose machine is missing
//! goes to `first_write`, and `forward` passes a single call on to another host.

pub mod by_name;
mod first_write;
mod forward;

pub mod native;
mod stream;
