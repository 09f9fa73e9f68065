//! The one list of what can be wrong with a cluster.
//!
//! A [`Kind`] is one thing that can be wrong, with its severity, the action to take, and its runbook. A [`Condition`]
//! says that a kind holds now, for one [`Subject`]. `telegraft status` with its exit code, the console, the metric
//! `telegraft_condition`, the alert rules and the index of runbooks all derive from these, so they cannot disagree.
//!
//! This crate only defines the terms. The part of the host that knows a fact reports its condition.

#![forbid(unsafe_code)]

mod condition;
mod kind;
pub mod kinds;
mod margin;
mod wire;

pub use self::{
    condition::{Condition, Subject},
    kind::{Kind, Severity},
    margin::Margin,
    wire::micros_since_epoch,
};
