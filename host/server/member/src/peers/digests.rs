//! The digests that wait for the next frame to a peer. They never cause a frame of their own.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use telegraft_proto::internal::GroupDigest;

/// Maximum number of digests in one frame, which may also have heartbeats and votes. Each has about 50 bytes.
const PER_FRAME_MAX: usize = 128;

/// The newest digest of each group.
#[derive(Default)]
pub struct WaitingDigests(Mutex<BTreeMap<u64, GroupDigest>>);

impl WaitingDigests {
    /// Adds a digest, which replaces a waiting one of the same group.
    pub fn add(&self, digest: GroupDigest) {
        self.0.lock().insert(digest.group, digest);
    }

    /// Takes as many digests as one frame may carry.
    pub fn take(&self) -> Vec<GroupDigest> {
        let mut waiting = self.0.lock();
        std::iter::from_fn(|| waiting.pop_first()).take(PER_FRAME_MAX).map(|(_, digest)| digest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_digest_of_a_group_waits_and_frames_stay_small() {
        let waiting = WaitingDigests::default();
        for index in [1, 2] {
            (0..200).for_each(|group| waiting.add(GroupDigest { group, index, ..GroupDigest::default() }));
        }
        let frames = [waiting.take(), waiting.take(), waiting.take()];
        assert!(frames.iter().flatten().all(|digest| digest.index == 2));
        assert_eq!(frames.map(|frame| frame.len()), [PER_FRAME_MAX, 200 - PER_FRAME_MAX, 0]);
    }
}
