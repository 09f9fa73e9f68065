//! What other hosts hear of the CAs that this host uses.

use std::sync::atomic::AtomicU64;

/// The feature of managed certificates sets these values, and each frame to another host carries them.
#[derive(Default)]
pub struct AuthoritiesAnnouncement {
    /// See the field `client_ca_generation` of `HostCondition`.
    pub client_generation: AtomicU64,
    /// See the field `peer_ca_generation` of `HostCondition`.
    pub peer_generation: AtomicU64,
}
