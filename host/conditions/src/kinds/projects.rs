//! The conditions of projects, rollouts, uploaded files and public certificates.

use crate::kind::Kind;

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[];
