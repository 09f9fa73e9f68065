//! The conditions of hosts, their disks and their links.

use crate::kind::Kind;

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[];
