//! The conditions of machines and their replicas.

use crate::kind::Kind;

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[];
