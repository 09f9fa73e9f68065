//! The one budget of a host's memory (docs/operating/sizing.md). This module knows who may hold how much of it, and how
//! short of memory the host is. That decides what is cached, what waits and what is refused, but never a result.
//!
//! Each [`Holder`] has a share, which bounds it however fast it grows. What nobody counts, such as the nodes of Raft
//! and the allocator's free blocks, shows in the size of the process, and that sets the [`Pressure`].

mod budget;
mod running;

pub use self::{
    budget::{Budget, HOST, Holder, LargeEntryEvent, MemoryReservation, Pressure},
    running::{CallMemoryGuard, TaskKind, grow, shrink},
};
