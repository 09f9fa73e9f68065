//! The HTTP requests of modules, webhooks and this host. Owns the guards of what operators allow them
//! (docs/operating/destinations.md). Others decide when a request is sent, and how often.
//!
//! | file | owns |
//! |---|---|
//! | `addresses` | which IP addresses a request may reach |
//! | `destinations` | the patterns with which operators name servers |
//! | `client` | one attempt of a request: connections, TLS, and the bounds of a response |
//! | `lookups` | how many names are resolved at a time |
//! | `keys` | the file with the keys, and the encryption of secrets |
//! | `redaction` | the removal of secrets from responses |
//! | `guarded` | a module's request, checked and completed by the directory's rules |

#![deny(unsafe_code)]

pub mod addresses;
pub mod client;
pub mod destinations;
pub mod guarded;
pub mod keys;
mod lookups;
pub mod redaction;
