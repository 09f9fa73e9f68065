//! The settings of TLS (docs/operating/tls.md), and their rules.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use rustls::pki_types::DnsName;
use serde::Serialize;
use telegraft_ports::settings::NAME_BYTES_MAX;

use super::{issuers::UrlProtection, units};

/// The files in a host's folder of certificates, which `telegraft certs create` writes and `tls.folder` names.
pub mod host_files {
    /// The certificate that the host presents to clients and monitoring, and its key.
    pub const SERVER: [&str; 2] = ["server.pem", "server.key"];
    /// The certificate that the host presents to other hosts, and its key.
    pub const PEER: [&str; 2] = ["peer.pem", "peer.key"];
    /// The CAs of clients.
    pub const CLIENT_CA: &str = "client-ca.pem";
    /// The CAs of hosts.
    pub const PEER_CA: &str = "peer-ca.pem";
}

/// TLS on the three ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TlsSettings {
    /// A folder with the [`host_files`], for the files that are not set. Empty: none.
    pub folder: PathBuf,
    /// Whether clients must present a certificate.
    pub require_client_cert: bool,
    /// Time before a certificate's expiry at which the host raises a warning, unless a quarter of its life is less.
    #[serde(serialize_with = "units::serialize_duration")]
    pub expiry_alarm: Duration,
    /// Whether the host has managed certificates, or is about to get them. This is no key: see `setup`.
    #[serde(skip)]
    pub is_managed: bool,
    /// Time for which a managed certificate is valid.
    #[serde(serialize_with = "units::serialize_duration")]
    pub certificate_lifetime: Duration,
    /// Further DNS names and IP addresses in the managed server certificate.
    pub names: Vec<String>,
    /// The port for clients.
    pub client: PortTlsSettings,
    /// The port for other hosts, and the connections to them.
    pub peer: PortTlsSettings,
    /// The port for metrics and health.
    pub http: PortTlsSettings,
    /// The client port's certificates for public names, from files.
    pub public: PublicCertificateSettings,
    /// The client port's certificates for public names that the cluster orders itself.
    pub acme: AcmeSettings,
}

/// The files of the certificates for public names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PublicCertificateSettings {
    /// The certificates, each followed by those of intermediate CAs.
    pub certs: Vec<String>,
    /// Their private keys, in the same order.
    pub keys: Vec<String>,
}

/// The certificates that the cluster orders by ACME (RFC 8555).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AcmeSettings {
    /// The URL of the CA's directory. There is no default.
    pub url: String,
    /// The names, each of which gets a certificate of its own.
    pub domains: Vec<String>,
    /// Time from a first attempt to the second. It doubles with each further one.
    #[serde(serialize_with = "units::serialize_duration")]
    pub retry_time: Duration,
    /// Whether the domains of deployed projects get certificates too. This is no key: it holds if the cluster stores a
    /// `url`. With a URL only in the hosts' files, a proxy may have the certificates of projects.
    #[serde(skip)]
    pub follows_projects: bool,
}

impl AcmeSettings {
    /// Whether the cluster orders certificates.
    pub fn is_on(&self) -> bool {
        self.follows_projects || !self.domains.is_empty()
    }

    /// Whether a name has a form for which the cluster can order a certificate.
    pub fn is_domain(name: &str) -> bool {
        let is_normal = !name.ends_with('.') && name == name.to_ascii_lowercase();
        is_normal && name.len() <= NAME_BYTES_MAX && DnsName::try_from(name).is_ok()
    }
}

impl Default for AcmeSettings {
    fn default() -> Self {
        // With this time, the first hour has five attempts, which is as many as Let's Encrypt allows to fail.
        Self { url: String::new(), domains: Vec::new(), retry_time: Duration::from_secs(120), follows_projects: false }
    }
}

/// TLS on one port. An empty path is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PortTlsSettings {
    /// The port's certificate, followed by those of intermediate CAs. Without one, only a managed port has TLS.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The CAs of those who connect, and their revocation lists.
    pub ca: PathBuf,
    /// What becomes of connections without TLS.
    pub plaintext: Plaintext,
    /// Whether the host has managed certificates. Only [`TlsSettings::ports`] sets it.
    #[serde(skip)]
    pub is_managed: bool,
}

/// What a port with a certificate does about connections without TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Plaintext {
    /// It refuses them.
    #[default]
    Refuse,
    /// It accepts them too.
    Accept,
    /// It accepts them too, and this host connects to others without TLS. Only for the peer port.
    Send,
}

impl Default for TlsSettings {
    fn default() -> Self {
        Self {
            folder: PathBuf::new(),
            require_client_cert: false,
            expiry_alarm: Duration::from_secs(30 * 86_400),
            is_managed: false,
            certificate_lifetime: Duration::from_secs(30 * 86_400),
            names: Vec::new(),
            client: PortTlsSettings::default(),
            peer: PortTlsSettings::default(),
            http: PortTlsSettings::default(),
            public: PublicCertificateSettings::default(),
            acme: AcmeSettings::default(),
        }
    }
}

fn is_set(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

impl PortTlsSettings {
    /// Whether the port has TLS.
    pub fn is_on(&self) -> bool {
        self.is_managed || self.has_certificate_file()
    }

    /// Whether the port presents a certificate from a file.
    pub fn has_certificate_file(&self) -> bool {
        is_set(&self.cert)
    }

    /// The file with the CAs, if there is one.
    pub fn ca(&self) -> Option<&Path> {
        is_set(&self.ca).then_some(&*self.ca)
    }
}

impl TlsSettings {
    /// The settings of the client port, the peer port and the HTTP port, completed with the files of `folder`.
    pub fn ports(&self) -> [PortTlsSettings; 3] {
        let completed = |port: &PortTlsSettings, [cert, key]: [&str; 2], ca: Option<&str>| {
            let mut port = PortTlsSettings { is_managed: self.is_managed, ..port.clone() };
            if is_set(&self.folder) && !is_set(&port.cert) && !is_set(&port.key) {
                port.cert = self.folder.join(cert);
                port.key = self.folder.join(key);
            }
            if is_set(&self.folder)
                && !is_set(&port.ca)
                && let Some(ca) = ca
            {
                port.ca = self.folder.join(ca);
            }
            port
        };
        [
            completed(&self.client, host_files::SERVER, Some(host_files::CLIENT_CA)),
            completed(&self.peer, host_files::PEER, Some(host_files::PEER_CA)),
            completed(&self.http, host_files::SERVER, None),
        ]
    }

    /// The rules that the settings break, each with the key to change.
    pub(super) fn mistakes(&self) -> Vec<(&'static str, String)> {
        const KEYS: [[&str; 4]; 3] = [
            ["tls.client.cert", "tls.client.key", "tls.client.ca", "tls.client.plaintext"],
            ["tls.peer.cert", "tls.peer.key", "tls.peer.ca", "tls.peer.plaintext"],
            ["tls.http.cert", "tls.http.key", "tls.http.ca", "tls.http.plaintext"],
        ];
        let ports = self.ports();
        let mut mistakes = Vec::new();
        for (port, [cert, key, ca, plaintext]) in ports.iter().zip(KEYS) {
            if port.has_certificate_file() && !is_set(&port.key) {
                mistakes.push((key, format!("must be set together with {cert}")));
            } else if !port.is_on() && (is_set(&port.key) || is_set(&port.ca)) {
                let other = if is_set(&port.key) { key } else { ca };
                mistakes.push((cert, format!("must be set together with {other}: without it the port has no TLS")));
            } else if !port.has_certificate_file() && is_set(&port.key) {
                mistakes.push((cert, format!("must be set together with {key}")));
            }
            if port.plaintext == Plaintext::Send && plaintext != "tls.peer.plaintext" {
                mistakes.push((plaintext, "must be refuse or accept: only the peer port sends".to_owned()));
            }
        }
        let [client, peer, http] = &ports;
        if peer.has_certificate_file() && peer.ca().is_none() {
            mistakes
                .push(("tls.peer.ca", "must be set together with tls.peer.cert: hosts verify each other".to_owned()));
        }
        if self.require_client_cert && client.ca().is_none() {
            mistakes.push(("tls.client.ca", "must be set, because tls.require_client_cert is true".to_owned()));
        }
        if self.require_client_cert && client.plaintext != Plaintext::Refuse {
            mistakes
                .push(("tls.client.plaintext", "must be refuse, because tls.require_client_cert is true".to_owned()));
        }
        if http.ca().is_some() && http.plaintext != Plaintext::Refuse {
            mistakes
                .push(("tls.http.plaintext", "must be refuse, because tls.http.ca requires certificates".to_owned()));
        }
        mistakes.extend(self.public_mistakes(client));
        mistakes
    }

    /// The rules that the settings of certificates for public names break, each with the key to change.
    fn public_mistakes(&self, client: &PortTlsSettings) -> Vec<(&'static str, String)> {
        let Self { public, acme, .. } = self;
        let mut mistakes = Vec::new();
        if !client.is_on() && (!public.certs.is_empty() || acme.is_on()) {
            let why = "must be set beside a public certificate: the host needs another one for its own address";
            mistakes.push(("tls.folder", why.to_owned()));
        }
        if public.certs.len() != public.keys.len() {
            mistakes.push(("tls.public.keys", "must have one file for each of tls.public.certs".to_owned()));
        }
        if acme.is_on() && UrlProtection::from_url(&acme.url).is_none() {
            mistakes.push(("tls.acme.url", "must be the https URL of a CA's ACME directory".to_owned()));
        }
        if !(1..=3_600).contains(&acme.retry_time.as_secs()) {
            mistakes.push(("tls.acme.retry_time", "must be 1s to 1h".to_owned()));
        }
        if let Some(bad) = acme.domains.iter().find(|name| !AcmeSettings::is_domain(name)) {
            let rule = format!("DNS names of at most {NAME_BYTES_MAX} lowercase ASCII characters, without wildcards");
            mistakes.push(("tls.acme.domains", format!("must be {rule}, but has {bad:?}")));
        }
        mistakes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(change: impl FnOnce(&mut TlsSettings)) -> Vec<&'static str> {
        let mut settings = TlsSettings::default();
        change(&mut settings);
        settings.mistakes().into_iter().map(|(key, _)| key).collect()
    }

    #[test]
    fn settings_that_would_leave_a_port_open_by_mistake_are_refused() {
        assert!(keys(|_| {}).is_empty() && keys(|tls| tls.folder = "tls".into()).is_empty());
        assert_eq!(keys(|tls| tls.client.ca = "ca.pem".into()), ["tls.client.cert"]);
        assert_eq!(keys(|tls| tls.peer.cert = "peer.pem".into()), ["tls.peer.key", "tls.peer.ca"]);
        assert_eq!(keys(|tls| tls.require_client_cert = true), ["tls.client.ca"]);
        assert_eq!(keys(|tls| tls.http.plaintext = Plaintext::Send), ["tls.http.plaintext"]);
        let required_and_open = |tls: &mut TlsSettings| {
            (tls.folder, tls.require_client_cert, tls.client.plaintext) = ("tls".into(), true, Plaintext::Accept);
        };
        assert_eq!(keys(required_and_open), ["tls.client.plaintext"]);
    }

    #[test]
    fn a_domain_needs_a_named_ca_and_a_form_that_it_can_check() {
        let of = |url: &str, domain: &str| {
            keys(|tls| (tls.folder, tls.acme.url, tls.acme.domains) = ("tls".into(), url.into(), vec![domain.into()]))
        };
        assert!(of("https://ca.test/dir", "xn--bcher-kva.test").is_empty());
        for url in ["", "http://ca.test/dir", "ca.test"] {
            assert_eq!(of(url, "a.test"), ["tls.acme.url"], "{url}");
        }
        for domain in ["", "*.a.test", "A.test", "a.test.", "a.test:443", "10.0.0.1", "bücher.test"] {
            assert_eq!(of("https://ca.test/dir", domain), ["tls.acme.domains"], "{domain}");
        }
        assert_eq!(keys(|tls| tls.public.certs = vec!["a.pem".into()]), ["tls.folder", "tls.public.keys"]);
    }

    #[test]
    fn a_file_that_is_set_takes_precedence_over_the_folder() {
        let mut settings = TlsSettings { folder: "tls".into(), ..TlsSettings::default() };
        (settings.client.cert, settings.client.key) = ("public.pem".into(), "public.key".into());
        let [client, peer, http] = settings.ports();
        assert_eq!((&*client.cert, client.ca()), (Path::new("public.pem"), Some(Path::new("tls/client-ca.pem"))));
        assert_eq!((&*peer.key, http.ca()), (Path::new("tls/peer.key"), None));
    }
}
