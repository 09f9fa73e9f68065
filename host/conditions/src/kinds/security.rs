//! The conditions of tokens, issuers, keys and TLS, and of configuration that differs between hosts.

use crate::kind::Kind;

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[];
