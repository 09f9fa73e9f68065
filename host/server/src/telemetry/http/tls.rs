//! The metrics of the ports that have TLS.

use std::{
    fmt::Write as _,
    sync::atomic::Ordering::Relaxed,
    time::{SystemTime, UNIX_EPOCH},
};

use crate::transport::{connections::Ports, port_tls::PortTls};

/// A metric of each port: name, type, help text and value.
type Row = (&'static str, &'static str, &'static str, fn(&PortTls) -> Option<u64>);

const ROWS: [Row; 6] = [
    ("certificate_expiry_timestamp_seconds", "gauge", "When the port's certificate expires.", |tls| {
        Some(seconds(tls.current().own.expires))
    }),
    ("ca_expiry_timestamp_seconds", "gauge", "When the first of the CAs that the port trusts expires.", |tls| {
        tls.current().authorities.iter().map(|ca| seconds(ca.expires)).min()
    }),
    ("files_broken", "gauge", "1 while the port's files cannot be used, so that it keeps older certificates.", |tls| {
        Some(tls.is_broken().into())
    }),
    ("reloads_total", "counter", "Changes of the port's files that took effect.", |tls| Some(tls.reloads())),
    ("handshakes_failed_total", "counter", "Connections that ended or were refused in their handshakes.", |tls| {
        Some(tls.failed_handshakes.load(Relaxed))
    }),
    ("plaintext_connections_total", "counter", "Connections without TLS that were accepted.", |tls| {
        Some(tls.plaintext_connections.load(Relaxed))
    }),
];

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Appends the metrics in Prometheus' text format.
pub fn render(ports: &Ports, text: &mut String) {
    for (name, kind, help, value) in ROWS {
        let values = ports.all().into_iter().filter_map(|port| Some((port.name, value(port.tls()?)?)));
        for (number, (port, value)) in values.enumerate() {
            if number == 0 {
                let _ = writeln!(text, "# HELP telegraft_tls_{name} {help}\n# TYPE telegraft_tls_{name} {kind}");
            }
            let _ = writeln!(text, "telegraft_tls_{name}{{port=\"{port}\"}} {value}");
        }
    }
}
