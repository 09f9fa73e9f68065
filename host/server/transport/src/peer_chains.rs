//! The newest certificates of the hosts that have open connections to this one.
//!
//! A connection must end when its certificate's CA is no longer trusted. But what its handshake has proven is a key, and
//! a host with managed certificates keeps its peer key while it runs. If a later handshake has shown a trusted certificate
//! with the same name and key, the old connection is as good as a new one. So a rotation of the peer CA interrupts no
//! call, and still ends the connections of whoever has only the old CA.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use telegraft_config::tls::pem::CertificateInfo;

/// Number of chains that are kept of one key. A slow handshake with an old chain may end after one with the newest.
const CHAINS_MAX: usize = 4;

/// A certificate, followed by those that lead to a CA.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

/// The different chains that were last presented with one name and key.
#[derive(Default)]
pub(crate) struct RecentChains(Mutex<VecDeque<Chain>>);

impl RecentChains {
    /// Whether `is_trusted` holds for one of the chains.
    pub(crate) fn any(&self, is_trusted: impl Fn(&Chain) -> bool) -> bool {
        let chains = self.0.lock().clone();
        chains.iter().any(is_trusted)
    }
}

/// The name and the public key in a certificate.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Holder {
    name: Arc<str>,
    public_key: Vec<u8>,
}

/// The chains of all callers. Their connections keep them alive.
#[derive(Default)]
pub(crate) struct PeerChains(Mutex<BTreeMap<Holder, Weak<RecentChains>>>);

impl PeerChains {
    /// Records a chain that a handshake has verified. Returns the chains of its name and key, to which later handshakes
    /// add theirs.
    pub(crate) fn record(&self, chain: &Chain) -> Option<Arc<RecentChains>> {
        let facts = CertificateInfo::parse(chain.first()?)?;
        let holder = Holder { name: facts.name?, public_key: facts.public_key };
        let mut all = self.0.lock();
        all.retain(|_, chains| chains.strong_count() > 0);
        let recent = all.get(&holder).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(holder, Arc::downgrade(&recent));
        let mut chains = recent.0.lock();
        if !chains.contains(chain) {
            chains.push_front(chain.clone());
            chains.truncate(CHAINS_MAX);
        }
        drop(chains);
        Some(recent)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use telegraft_config::{
        managed::{AuthorityRole, HostCertificates, HostCredentials, ManagedAuthority},
        tls::credentials::{Audience, Credentials, PortFiles},
    };

    use super::*;

    #[test]
    fn only_a_key_that_the_new_ca_has_certified_outlasts_the_old_ca() {
        let now = SystemTime::now();
        let lifetime = Duration::from_secs(60);
        let client_authority = ManagedAuthority::create(AuthorityRole::Client, now).unwrap();
        let old = HostCredentials::create(client_authority, now).unwrap();
        let peer_authority = old.peer_authority.rotate(now).unwrap().without_earlier_cas();
        let new = HostCredentials { peer_authority, ..old.clone() };

        let member = HostCertificates::issue(&old, &[], lifetime, now).unwrap();
        let impostor = HostCertificates::issue(&old, &[], lifetime, now).unwrap();
        let renewed = member.renew(&new, &[], lifetime, now).unwrap();
        let all = PeerChains::default();
        let connect = |caller: &HostCertificates| all.record(&caller.peer.chain.certificates().unwrap()).unwrap();
        let of_member = connect(&member);
        let of_impostor = connect(&impostor);

        let files = PortFiles {
            cert: renewed.peer.chain.clone(),
            key: renewed.peer.key.clone(),
            ca: Some(renewed.peer_cas.clone()),
            public: Vec::new(),
        };
        let port = Credentials::new(files, Audience::Peers).unwrap();
        let is_trusted = |chain: &Chain| port.verify(chain, now).is_ok();
        assert!(!of_member.any(is_trusted));
        drop(connect(&renewed));
        assert!(of_member.any(is_trusted));
        assert!(!of_impostor.any(is_trusted));
    }
}
