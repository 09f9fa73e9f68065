//! Three features that pass on what a machine has stored for later: `subscriptions` send its events to clients,
//! `webhooks` send them to HTTP endpoints, and `alarms` fire at their times.

#![deny(unsafe_code)]

pub mod alarms;
pub mod subscriptions;
pub mod webhooks;
