//! Whole-cluster tests of managed certificates: clusters from `serve --create` or from a recovery file, whose hosts
//! join with tokens and sign their own certificates.

mod creation;
pub mod fleet;
mod load;
mod mistakes;
mod moves;
mod no_majority;
mod proof;
mod recovery;
mod renewal;
mod repair;
mod rotation;
mod strangers;
mod tokens;
