//! The conditions of where replicas are, and how many failures the cluster can take.

use crate::kind::Kind;

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[];
