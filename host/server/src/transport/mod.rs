//! The host's ports and connections. Owns the sockets, their limits and their TLS, and the streams between hosts.
//!
//! | module | owns |
//! |---|---|
//! | `listen` | the listening sockets, TLS handshakes, and the settings of HTTP/2 |
//! | `connections` | the number of connections, and how file descriptors are divided |
//! | `port_tls` | the current certificates of each port |
//! | `peers` | connections to the other hosts, and Raft messages |

pub mod connections;
pub mod listen;
pub mod peers;
pub mod port_tls;
