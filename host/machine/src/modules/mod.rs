//! Modules: their upload through the log, activation, rollback and removal.

pub(crate) mod activate;
pub(crate) mod activations;
pub(crate) mod catalog;
mod differences;
pub(crate) mod engine;
pub(crate) mod kept_states;
pub(crate) mod remove;
pub(crate) mod returns;
pub(crate) mod rollback;
pub(crate) mod steps;
