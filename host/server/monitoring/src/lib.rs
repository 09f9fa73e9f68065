//! What a host tells operators and their tools (docs/operating/monitoring.md). Features add to it through their trait,
//! so this crate knows none of them.
//!
//! | module | owns |
//! |---|---|
//! | `status`, `troubles` | what `telegraft status` shows; the problems of this host |
//! | `overview` | all machines at a glance, and their activity |
//! | `http` | the HTTP port: metrics and health checks |
//! | `process`, `samples` | the metrics of this process; their recent values, for the console |
//! | `access` | tokens that expire, and issuers that fail |
//! | `bundle` | the files for `telegraft debug bundle` |

#![deny(unsafe_code)]

pub mod access;
pub mod bundle;
pub mod http;
pub mod overview;
mod process;
pub mod samples;
pub mod status;
mod troubles;
