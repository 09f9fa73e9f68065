//! The conditions of what modules start: alarms, outgoing calls, webhooks and live reads.

use crate::kind::Kind;

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[];
