//! Signs a project's users in (docs/modules/sign-in.md), by the authorization code flow with PKCE (RFC 9700). A flow
//! and a login are encrypted cookies, so any host can finish what another began, and only signing out writes. A
//! provider's tokens are not kept. The crate `access` checks logins, and the directory has their endings.
//!
//! | file | owns |
//! |---|---|
//! | `visit` | the endpoints |
//! | `browser` | cookies, origins, where a user may be sent, and the page of a refusal |
//! | `flow` | what binds a provider's answer to the browser that has asked |
//! | `provider` | a provider's endpoints, and how it differs from others |
//! | `requests` | the requests to a provider, and which of their failures an operator may have to repair |
//! | `failures` | those failures as conditions |
//! | `user` | what counts of a provider's statements about a user |

#![deny(unsafe_code)]

pub mod browser;
mod failures;
mod flow;
pub mod provider;
mod requests;
pub mod user;
mod visit;

pub use self::{
    requests::SignIn,
    visit::{Endpoint, SignInRequest},
};
