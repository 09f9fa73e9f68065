//! What other hosts hear of this host's `backups.folder`.

use std::sync::atomic::AtomicU64;

/// The feature of backups sets these values, and each frame to another host carries them.
#[derive(Default)]
pub struct BackupsAnnouncement {
    /// See the field `backups_token` of `HostCondition`.
    pub token: AtomicU64,
    /// See the field `backups_branch` of `HostCondition`.
    pub branch: AtomicU64,
}
