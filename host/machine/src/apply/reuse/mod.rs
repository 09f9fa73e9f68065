//! Reuse of instances, and the checks that a reused instance does the same as a fresh one.
//!
//! Where an activation allows reuse, one instance of the module serves many entries. The instance's memory is not
//! state, so an honest module does the same in a fresh instance. This is [audited](audit), and checked when a batch is
//! [replayed](replay). If there is a difference, reuse [ends](end) through the log.

pub(super) mod audit;
mod end;
pub(super) mod replay;
