//! The HTTP requests of modules, webhooks and this host. This crate enforces what operators allow them
//! (docs/operating/destinations.md). Others decide when a request is sent, and how often.
//!
//! | file | owns |
//! |---|---|
//! | `addresses` | which IP addresses a request may reach |
//! | `destinations` | the patterns with which operators name servers |
//! | `forms` | the normal forms of what operators give |
//! | `client` | one attempt of a request: connections, TLS, and the bounds of a response |
//! | `lookups` | how many names are resolved at a time |
//! | `keys` | the file with the keys, and the encryption of secrets |
//! | `redaction` | the removal of secrets from responses |
//! | `codings` | the unpacking of compressed responses |
//! | `parts` | the cutting of a response into parts, while it arrives |
//! | `oauth` | the access tokens of OAuth clients |
//! | `guarded` | a module's request, checked and completed by the directory's rules |
//! | `shares` | how machines share a bounded amount |
//! | `sender` | the one way out for the requests of machines: their turns, their memory, and how an attempt has ended |

#![deny(unsafe_code)]

pub mod addresses;
pub mod client;
mod codings;
pub mod destinations;
pub mod forms;
pub mod guarded;
pub mod keys;
mod lookups;
pub mod oauth;
pub mod parts;
pub mod redaction;
pub mod sender;
pub mod shares;
