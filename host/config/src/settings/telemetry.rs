//! The settings of what a host tells about itself: its log, its metrics and its traces.

use std::time::Duration;

use serde::Serialize;

use super::units;

/// The host's log output, metrics and traces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TelemetrySettings {
    /// The log level: `error`, `warn`, `info`, `debug`, `trace` or `off`, or `target=level`. Several are separated by
    /// commas.
    pub log_level: String,
    /// The format of a log line.
    pub log_format: LogFormat,
    /// Duration from which on a call or a command is logged as slow. Zero: none is.
    #[serde(serialize_with = "units::serialize_duration")]
    pub slow_time: Duration,
    /// Maximum number of machines that have metrics of their own.
    pub metrics_machines_max: usize,
    /// URL of the collector that gets traces, by OTLP over gRPC. Empty: nothing is traced.
    pub trace_endpoint: String,
    /// Of the calls whose clients have not decided whether they are traced, one in this many is. 0: none.
    pub trace_one_in: u64,
}

/// The format of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Text for people.
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for TelemetrySettings {
    fn default() -> Self {
        Self {
            log_level: "info".into(),
            log_format: LogFormat::Text,
            slow_time: Duration::from_millis(500),
            metrics_machines_max: 100,
            trace_endpoint: String::new(),
            trace_one_in: 1_000,
        }
    }
}

impl TelemetrySettings {
    /// What is wrong with `trace_endpoint`; `None` if nothing is.
    pub(super) fn endpoint_mistake(&self) -> Option<String> {
        let is_plain = |url: http::Uri| {
            let is_bare = url.authority().is_some_and(|place| !place.as_str().contains('@')) && url.query().is_none();
            url.scheme_str() == Some("http") && url.port().is_some() && url.path() == "/" && is_bare
        };
        (!self.trace_endpoint.is_empty() && !self.trace_endpoint.parse().is_ok_and(is_plain)).then(|| {
            "must be http://NAME:PORT, such as http://127.0.0.1:4317, where a collector accepts OTLP over gRPC. For TLS, run \
             a collector on this computer that passes the traces on"
                .to_owned()
        })
    }
}
