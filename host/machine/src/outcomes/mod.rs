//! What a replica has found for each entry, so that a replay of the archive can follow it and be compared with it.
//!
//! Whether a limit rejects an entry depends on how an engine counts fuel, steps, memory and stack. A later engine
//! counts differently. So a host keeps a [record](record::OutcomeRecord) of each entry that it applies, and the
//! entry's [segment](crate::Segment) gets a copy. A replay on another engine then
//!
//! - gives an entry that the host has rejected the same rejection, without running it;
//! - runs each other entry with [headroom](crate::state::limits::with_headroom) above the limits;
//! - compares the effect digest after each entry with the recorded one.
//!
//! Records are not state. No result depends on them, and a host may lack some: it may have got a snapshot instead of
//! the entries, or lost power. An entry without a record runs under the [rules](crate::engine_rules) of its engine.
//! The digest is a chain, so the next record still shows whether that gave the same results.
//!
//! | module | owns |
//! |---|---|
//! | [`record`] | one entry's record, and its encoding |
//! | [`files`] | the files in which a host keeps records until its log is compacted |
//! | [`recorder`] | the records of the open transaction, and those that a replay follows |

pub(crate) mod files;
pub(crate) mod record;
pub(crate) mod recorder;
