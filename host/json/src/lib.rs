//! Converts JSON to protobuf, by the rules of <https://protobuf.dev/programming-guides/json/>. Hosts, the command line
//! and scenarios all use [`to_binary`], so they accept the same requests. `prost-reflect` converts the other way.
//!
//! That library can read JSON too, but gets each number only after it was rounded, refuses some valid values, and
//! encodes maps in a random order. Here, equal JSON gives equal bytes, by which a session recognizes a retry.
//!
//! Neither the JSON nor the descriptors are trusted. `tree` parses the text, `scalars` encodes single values, and
//! `messages` everything that contains them.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod messages;
mod mismatch;
mod scalars;
mod tree;

pub use mismatch::Mismatch;
use prost_reflect::MessageDescriptor;

/// Encodes the message that `json` describes. Fields are in the order of their numbers, and maps in that of their keys'
/// bytes.
///
/// # Errors
///
/// Fails if the text is not JSON, or not such a message. A field that the message does not have is a mistake, too.
pub fn to_binary(message: &MessageDescriptor, json: &[u8]) -> Result<Vec<u8>, Mismatch> {
    let depth = 0;
    messages::encode(message, &tree::parse(json)?, depth)
}

/// Parses JSON that is to be changed before [`to_binary`] gets it. Unlike `serde_json`, it keeps each integer of 64
/// bits in whichever notation, and rounds other numbers to the nearest double.
///
/// # Errors
///
/// Fails if the text is not JSON, or if a number is too large for a double.
pub fn to_value(json: &str) -> Result<serde_json::Value, Mismatch> {
    scalars::to_serde_value(&tree::parse(json.as_bytes())?)
}
