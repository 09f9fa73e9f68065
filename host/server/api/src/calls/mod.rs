//! Writes and reads of a machine. `machines::calls` has the checks that all of them pass. They come by method name and
//! bytes (`by_name`), many in a `stream`, or through the module's own service (`native`). `unary` takes each to its
//! reply, and `module_stream` serves the module's own streams. A write whose machine is missing goes to `first_write`,
//! and `forward` passes a single call on to another host. `size_limit` bounds the messages of `by_name`,
//! and `json` converts those that are JSON.

pub mod by_name;
mod first_write;
mod forward;
mod json;
mod module_stream;
pub mod native;
pub mod size_limit;
mod stream;
mod unary;
