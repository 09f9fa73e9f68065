//! The metrics of the ports that have TLS.

use std::time::{SystemTime, UNIX_EPOCH};

use telegraft_server_base::telemetry::page::{Page, labels};
use telegraft_server_transport::{connections::Ports, port_tls::PortTls};

/// A metric of each port: name, help text and value.
type Row = (&'static str, &'static str, fn(&PortTls) -> Option<u64>);

const ROWS: [Row; 7] = [
    (
        "certificate_expiry_timestamp_seconds",
        "When the first of the port's certificates expires, except those from ACME.",
        |tls| tls.expires().map(seconds),
    ),
    ("ca_expiry_timestamp_seconds", "When the first of the CAs that the port trusts expires.", |tls| {
        tls.current().authorities.iter().map(|ca| seconds(ca.expires)).min()
    }),
    (
        "certificates_expiring",
        "Certificates and CAs of the port that expire within tls.expiry_alarm, and are in the last quarter of their life.",
        |tls| Some(tls.expiry_warnings().len() as u64),
    ),
    ("files_broken", "1 while the port's files cannot be used, so that it keeps older certificates.", |tls| {
        Some(tls.is_broken().into())
    }),
    ("reloads_total", "Changes of the port's files that took effect.", |tls| Some(tls.reloads())),
    ("handshakes_failed_total", "Connections that ended or were refused in their handshakes.", |tls| {
        Some(tls.failed_handshakes())
    }),
    ("plaintext_connections_total", "Connections without TLS that were accepted.", |tls| {
        Some(tls.plaintext_connections())
    }),
];

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Adds the metrics to a page.
pub fn render(ports: &Ports, page: &mut Page) {
    for (name, help, value) in ROWS {
        let values =
            ports.all().into_iter().filter_map(|port| Some((labels(&[("port", port.name)]), value(port.tls()?)?)));
        page.add_labeled_metric(&format!("telegraft_tls_{name}"), help, values);
    }
}
