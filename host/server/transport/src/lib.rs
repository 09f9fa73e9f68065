//! The host's ports and connections. Owns the sockets, their limits and their TLS.
//!
//! | module | owns |
//! |---|---|
//! | `listen` | the listening sockets, TLS handshakes, and the settings of HTTP/2 |
//! | `connections` | the number of connections, and how file descriptors are divided |
//! | `port_tls`, `tls_reload` | the current certificates of each port; when their files are read again |
//! | `port_sources` | whether a port uses its files or the host's managed certificates |
//! | `peer_chains` | which open connections of other hosts outlast the CA with which they began |
//! | `names` | which certificate answers a requested name |
//! | `slowness` | how much longer the time limits of a slow link are |

#![deny(unsafe_code)]

pub mod connections;
pub mod listen;
pub mod names;
mod peer_chains;
mod port_sources;
pub mod port_tls;
pub mod slowness;
mod tls_reload;
