//! Writes and reads of a machine. `machines::calls` has the checks that all of them pass. They come by method name and
//! bytes (`by_name`), in a `stream`, or through the module's own service (`native`).

pub mod by_name;
pub mod native;
mod stream;
