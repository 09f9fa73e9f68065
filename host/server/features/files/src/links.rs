//! Signs and checks links. Their proof is `KEY.HASH`, by a key of secrets, so every host can check it. All links to a
//! file within one period are equal, so browsers cache it, and live reads send nothing new.

use std::{fmt, sync::Arc};

use http::Uri;
use telegraft_machine::{Linker, StoredFile};
use telegraft_ports::Digest;
use telegraft_server_member::host::state::{HostState, origin_to_number};
use telegraft_server_outside::keys::{KeyFile, Keys};
use telegraft_site::files::{FileId, Link};

/// A link lasts for the rest of its period and for the next one, in seconds.
const PERIOD_S: u64 = 3_600;

/// Makes the links of one machine.
pub struct Signer {
    pub host: Arc<HostState>,
    pub keys: Arc<KeyFile>,
    pub group: u64,
}

impl Signer {
    fn until_s(&self) -> u64 {
        expiry(self.group, self.host.clock.now_us() / 1_000_000)
    }
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Signer({})", self.group)
    }
}

impl Linker for Signer {
    fn link(&self, file: &StoredFile, is_download: bool) -> Option<String> {
        let link = Link { group: self.group, id: FileId::parse(&file.id)?, until_s: self.until_s(), is_download };
        sign(&self.keys.current(), &self.host.cluster_prefix(), &link)
    }

    fn period(&self) -> u64 {
        self.until_s() ^ self.keys.current().first_id().map_or(0, origin_to_number)
    }
}

/// When a link expires that is made now. The periods of machines begin at different times, so their live reads do not
/// all run at once.
fn expiry(group: u64, now_s: u64) -> u64 {
    now_s + 2 * PERIOD_S - (now_s + group % PERIOD_S) % PERIOD_S
}

fn proof(keys: &Keys, key_id: &str, cluster: &str, link: &Link) -> Option<String> {
    // Deployers see the keyed hashes of texts that they choose. No UTF-8 text begins with 0xff, so none of those is a
    // proof.
    let hash = keys.hash(key_id, &[&b"\xfflink"[..], cluster.as_bytes(), link.path().as_bytes()].concat())?;
    Some(format!("{key_id}.{hash}"))
}

fn sign(keys: &Keys, cluster: &str, link: &Link) -> Option<String> {
    Some(format!("{}?{}", link.path(), proof(keys, keys.first_id()?, cluster, link)?))
}

/// The link that a request asks for, if this cluster has made it and it has not expired.
pub fn verify(keys: &Keys, cluster: &str, uri: &Uri, now_s: u64) -> Option<Link> {
    // A page may add parameters of its own.
    let link = Link::parse(uri.path())?;
    let given = uri.query()?.split(['&', '=']).next()?;
    let expected = proof(keys, given.split_once('.')?.0, cluster, &link)?;
    // The time that comparing digests takes says nothing about the proof.
    (Digest::of(given.as_bytes()) == Digest::of(expected.as_bytes()) && now_s < link.until_s).then_some(link)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_counts_unchanged_in_its_cluster_until_it_expires() {
        let keys = |digits: &[&str]| {
            Keys::parse(&digits.iter().map(|one| one.repeat(64)).collect::<Vec<_>>().join("\n")).unwrap()
        };
        let link = Link { group: 7, id: FileId(9), until_s: 100, is_download: false };
        let text = sign(&keys(&["a"]), "own", &link).unwrap();
        let uri: Uri = text.parse().unwrap();
        let rotated = keys(&["b", "a"]);
        assert_eq!(verify(&rotated, "own", &uri, 99), Some(link));
        assert_eq!(verify(&rotated, "own", &uri, 100), None);
        assert_eq!(verify(&rotated, "copy", &uri, 99), None);
        assert_eq!(verify(&keys(&["b"]), "own", &uri, 99), None);
        for (old, new) in [("/7/", "/8/"), ("09/", "08/"), ("/100/", "/900/"), ("show", "save")] {
            assert_eq!(verify(&rotated, "own", &text.replace(old, new).parse().unwrap(), 99), None, "{new}");
        }
    }

    #[test]
    fn a_link_is_renewed_once_a_period_and_outlasts_that_by_another() {
        assert!((0..3 * PERIOD_S).all(|now_s| (PERIOD_S..=2 * PERIOD_S).contains(&(expiry(7, now_s) - now_s))));
        assert_eq!((0..3 * PERIOD_S).filter(|now_s| expiry(7, *now_s) != expiry(7, now_s + 1)).count(), 3);
    }
}
