//! TLS, for hosts and for the command line (docs/operating/tls.md). Knows neither settings nor the cluster.
//!
//! | file | owns |
//! |---|---|
//! | `pem` | files with certificates, keys and revocation lists, and what a certificate says |
//! | `credentials` | what a port or a client presents, and whom it trusts |
//! | `stream` | a connection with or without TLS |
//! | `dial` | connecting with TLS, and why it fails |
//! | `authority` | creating and revoking certificates |
//! | `ca_key` | signing with a CA's private key |

pub mod authority;
mod ca_key;
pub mod credentials;
pub mod dial;
pub mod pem;
pub mod stream;
