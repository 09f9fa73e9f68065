//! Access control (docs/operating/access.md): who a caller is, and what it may do.
//!
//! The host that a client is connected to authenticates it. The host that carries a call out authorizes it, by its own
//! settings and its own copy of the directory.
//!
//! | file | owns |
//! |---|---|
//! | `credentials` | from a token or a certificate to an identity |
//! | `jwt`, `algorithms` | the keys and claims of JWTs, and their signatures |
//! | `issuers` | which issuer a JWT belongs to, and where its keys come from |
//! | `issuer_keys`, `issuer_refresh`, `discovery` | when keys are fetched from an issuer; their controllers; the requests for them |
//! | `logins` | the tokens of users who have signed in to a project |
//! | `visitors`, `visitor_limits` | the methods that projects open to everyone; how much each address may call them |
//! | `test_users` | the users of `telegraft dev`, who need no issuer |
//! | `credential_files`, `credential_reload` | the files that are read again while the host runs, and their controller |
//! | `expiry` | the tokens that expire soon |
//! | `who` | the permissions of an identity, and what a module learns of it |
//! | `lockout` | whether a change of the settings would lock its caller out |
//! | `guard` | whether this host's directory is recent enough for a caller; the end of streams with their credentials |

#![deny(unsafe_code)]

mod algorithms;
mod credential_files;
mod credential_reload;
pub mod credentials;
mod discovery;
pub mod expiry;
pub mod guard;
mod issuer_keys;
mod issuer_refresh;
pub mod issuers;
pub mod jwt;
pub mod lockout;
pub mod logins;
pub mod test_users;
pub mod visitor_limits;
pub mod visitors;
pub mod who;
