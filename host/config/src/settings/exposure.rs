//! How a host's settings would let strangers in, and the rule that only the key `insecure` permits that.

use std::{fmt, net::SocketAddr};

use super::{Plaintext, PortTlsSettings, Settings};

/// The error of a host that does not start, because it would let strangers in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exposed {
    /// One line for each way in.
    exposures: Vec<String>,
}

impl fmt::Display for Exposed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this host does not start, because it would be insecure:")?;
        for exposure in &self.exposures {
            write!(f, "\n  {exposure}")?;
        }
        f.write_str(
            "\n  what to do: for a new cluster with TLS and access control, start its first host with `--create DIR`, and \
             the others with a join token (docs/operating/cluster.md). If you trust all who can reach this host, set \
             `insecure = true`, or give `--insecure true` (docs/operating/open-cluster.md)",
        )
    }
}

impl std::error::Error for Exposed {}

impl Settings {
    /// Lists the ways in which these settings let strangers on the network control the cluster.
    pub fn exposures(&self) -> Vec<String> {
        let mut exposures = Vec::new();
        if self.admits_strangers() {
            let is_read = |grant: &&String| grant.split('@').next() == Some("read");
            if !self.access.required {
                exposures.push(self.open_port_exposure());
            } else if let Some(grant) = self.access.anonymous.iter().find(|grant| !is_read(grant)) {
                exposures
                    .push(format!("whoever reaches {} has the grant {grant} (access.anonymous)", self.client_listen));
            }
        }
        exposures.extend(self.plaintext_exposures());
        exposures
    }

    /// Whether this host may run without access control. One with managed certificates may not even on loopback,
    /// because whoever has created it expects it to be closed.
    pub fn may_be_open(&self) -> bool {
        self.insecure || self.tls.require_client_cert || !(self.tls.is_managed || self.admits_strangers())
    }

    /// Checks that the host may start. `lacks_access_control` says that it would be open although it may not be.
    ///
    /// The grants of `access.anonymous` are no obstacle, because only an operator names them.
    ///
    /// # Errors
    ///
    /// Lists what only `insecure` permits.
    pub fn check_exposures(&self, lacks_access_control: bool) -> Result<(), Exposed> {
        let mut exposures = Vec::new();
        if lacks_access_control {
            exposures.push(self.open_port_exposure());
        }
        exposures.extend(self.plaintext_exposures());
        if self.insecure || exposures.is_empty() { Ok(()) } else { Err(Exposed { exposures }) }
    }

    /// Whether anyone on the network can connect to the client port without a certificate.
    fn admits_strangers(&self) -> bool {
        !self.tls.require_client_cert && !self.client_listen.ip().is_loopback()
    }

    fn open_port_exposure(&self) -> String {
        format!(
            "whoever reaches {} can read, change and delete all data: set `access.required = true` \
             (docs/operating/access.md)",
            self.client_listen
        )
    }

    fn plaintext_exposures(&self) -> Vec<String> {
        let [client_port, peer_port, _] = self.tls.ports();
        let mut exposures = Vec::new();
        if self.access.required && takes_plaintext_from_network(&client_port, self.client_listen) {
            exposures.push(format!(
                "tokens can be sent to {} without TLS, and be read on the network (docs/operating/tls.md)",
                self.client_listen
            ));
        }
        if takes_plaintext_from_network(&peer_port, self.peer_listen) {
            exposures.push(format!(
                "whoever reaches {} can act as a host, and read and change all data: require TLS there \
                 (docs/operating/tls.md)",
                self.peer_listen
            ));
        }
        exposures
    }
}

fn takes_plaintext_from_network(port: &PortTlsSettings, address: SocketAddr) -> bool {
    !address.ip().is_loopback() && (!port.is_on() || port.plaintext != Plaintext::Refuse)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::settings::{EffectiveSettings, Sources, load};

    const CLIENTS: (&str, &str) = ("client_listen", "10.0.0.1:7400");
    const PEERS: (&str, &str) = ("peer_listen", "10.0.0.1:7401");
    const TLS: (&str, &str) = ("tls.folder", "certs");
    const MANAGED: (&str, &str) = ("create", "admin");
    const CLOSED: (&str, &str) = ("access.required", "true");
    const OPEN: (&str, &str) = ("access.required", "false");

    fn effective(own: &[(&str, &str)], stored: &[(&str, &str)]) -> EffectiveSettings {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        let stored: BTreeMap<String, String> = stored.iter().map(owned).collect();
        load(&Sources { flags: own.iter().map(owned).collect(), ..Sources::default() }).unwrap().with_values(&stored)
    }

    fn starts(own: &[(&str, &str)], stored: &[(&str, &str)]) -> bool {
        let effective = effective(own, stored);
        effective.settings.check_exposures(effective.is_held_closed).is_ok()
    }

    #[test]
    fn a_host_that_lets_strangers_in_starts_only_if_it_is_insecure() {
        let peers_in_plaintext = ("tls.peer.plaintext", "accept");
        for (own, stored) in [
            (&[CLIENTS][..], &[][..]),
            (&[PEERS], &[]),
            (&[CLIENTS, CLOSED], &[]),
            (&[CLIENTS, PEERS, TLS], &[]),
            (&[PEERS, TLS, peers_in_plaintext], &[]),
            (&[MANAGED, OPEN], &[]),
            (&[MANAGED], &[OPEN]),
        ] {
            assert!(!starts(own, stored), "{own:?} {stored:?}");
            assert!(starts(&[own, &[("insecure", "true")]].concat(), stored), "{own:?} {stored:?}");
        }
    }

    #[test]
    fn a_host_starts_on_loopback_and_with_tls_and_access_control() {
        assert!(starts(&[], &[]));
        assert!(starts(&[CLIENTS, PEERS, MANAGED], &[]));
        assert!(starts(&[CLIENTS, PEERS, TLS], &[CLOSED]));
        assert!(starts(&[CLIENTS, PEERS, TLS, ("tls.require_client_cert", "true")], &[]));
        assert!(starts(&[CLIENTS, PEERS, MANAGED], &[("access.anonymous", "write@guestbook")]));
    }

    #[test]
    fn no_stored_value_opens_a_host_that_may_not_be_open() {
        assert!(effective(&[CLIENTS, PEERS, TLS], &[OPEN]).settings.access.required);
        assert!(effective(&[MANAGED], &[OPEN]).settings.access.required);
        assert!(!effective(&[MANAGED, ("insecure", "true")], &[OPEN]).settings.access.required);
    }

    #[test]
    fn a_host_beyond_loopback_is_exposed_until_it_has_access_control_and_tls() {
        let mut settings = Settings::default();
        assert!(settings.exposures().is_empty());
        (settings.client_listen, settings.peer_listen) = (([0; 4], 7400).into(), ([0; 4], 7401).into());
        assert!(
            matches!(&settings.exposures()[..], [open, peers] if open.contains("access.required") && peers.contains(":7401"))
        );
        settings.access.required = true;
        assert!(matches!(&settings.exposures()[..], [tokens, _] if tokens.contains("without TLS")));
        settings.tls.folder = "certs".into();
        settings.access.anonymous = vec!["read@catalog".into()];
        assert!(settings.exposures().is_empty());
        settings.access.anonymous.push("admin".into());
        assert!(matches!(&settings.exposures()[..], [anyone] if anyone.contains("the grant admin")));
    }
}
