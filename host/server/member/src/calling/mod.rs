//! Connections and calls between hosts.
//!
//! | file | owns |
//! |---|---|
//! | `dial`, `identity`, `certificate_names` | connections to a host; who a caller is; which certificate is whose |
//! | `client`, `refusals`, `round_trips` | calls; the refusals that hosts send; the time that a call takes |
//! | `slow_links` | when the time limits of connections must change |

pub mod certificate_names;
pub mod client;
pub mod dial;
pub mod identity;
pub mod refusals;
pub mod round_trips;
pub mod slow_links;
