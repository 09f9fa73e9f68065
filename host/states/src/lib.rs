//! The database at an index. A [`State`] is a list of compressed chunks with their hashes, which the states of a
//! machine share. So taking one costs what has changed since the last. Snapshots, kept states, transfers and backups
//! are built on this.
//!
//! Whatever has the bytes of a database is an [`Image`]: a state, a [`PinnedCommit`] commit of the live file, or a
//! [`FileImage`] file. SQLite can [open](OpenedImage) each of them without a copy.
//!
//! | module | what it is |
//! |---|---|
//! | `throttle` | how long work pauses, stops, and leaves disk space |
//! | [`chunk`] | the hash and the compression of a chunk |
//! | `list` | the file of a state |
//! | `images` | plain files, forks of overlays, and opening an image with SQLite |
//! | `sanitize` | an image without the bytes of deleted rows |
//! | `state` | reading a state, and mending it |
//! | `gaps` | the unused parts of a file of chunks |
//! | `store` | the states of one machine: taking one, and freeing what none needs |
//! | `bundle` | several states in one file, for another host |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod bundle;
pub mod chunk;
mod gaps;
mod images;
mod list;
mod sanitize;
mod state;
mod store;
mod throttle;

pub use telegraft_sqlite::{CHUNK_BYTES, Image, PinnedCommit, WatchedFile};

pub use self::{
    bundle::Bundle,
    images::{FileImage, OpenedImage, fork},
    sanitize::SanitizedImage,
    state::State,
    store::{EXTENSION, ScrubReport, Store},
    throttle::{IoThrottle, check_space},
};
