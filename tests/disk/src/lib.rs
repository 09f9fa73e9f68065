//! A disk that fails, stalls, fills up and loses power under a real host, whose program stays as it is shipped. The
//! host loads `examples/disk_preload.rs` with `LD_PRELOAD`, which passes its changes of files to a [`Disk`]. A test has
//! a [`Disk`] of the same data folder: it sets a [`Failpoint`], and after the host's end it may drop what was not
//! synced. The two share only files, in a folder beside the data folder, so that nothing is forgotten when the host is
//! killed.
//!
//! docs/internals/testing.md says what is modeled, and what is not.
//!
//! | file | owns |
//! |---|---|
//! | `failpoint.rs` | the names of files, calls and failures |
//! | `disk.rs` | what a test orders, and what then happens to the host's calls |
//! | `space.rs` | how much space files take, and which writes fit |
//! | `unsynced.rs` | how to undo a file's unsynced changes |
//! | `system.rs` | the orders for a second library: a wrong clock, reads that do not return, no space or memory |

#![forbid(unsafe_code)]

mod disk;
mod failpoint;
mod space;
mod system;
mod unsynced;

pub use disk::{DATA_VARIABLE, Disk, Verdict};
pub use failpoint::{Call, Failpoint, Failure, FileKind};
pub use space::{BLOCK_BYTES, FILE_SYSTEM_ID, file_bytes, writable_bytes};
pub use system::{SYSTEM_VARIABLE, Slot, System};
pub use unsynced::{Change, Loss, Unsynced};
