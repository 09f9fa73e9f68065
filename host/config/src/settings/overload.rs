//! The settings that protect a host from too much load and from hostile clients (docs/operating/overload.md), with
//! their defaults and rules.

use std::time::Duration;

use serde::Serialize;

use super::units::{self, format_size};

const MIB: u64 = 1 << 20;

/// The bounds of what clients can make a host hold and wait for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct OverloadSettings {
    /// Maximum size of all requests and replies that wait on this host, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub memory_max: u64,
    /// Maximum size of the requests and replies that wait for one client's connection, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub connection_memory_max: u64,
    /// Maximum number of concurrent HTTP/2 streams of one client's connection.
    pub streams_max: u64,
    /// Maximum size of a call's metadata as HTTP/2 counts it, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub metadata_bytes_max: u64,
    /// Maximum number of modules and backups that this host receives at a time.
    pub uploads_max: usize,
    /// Time within which a client must send a request or read a reply. Large ones get more.
    #[serde(serialize_with = "units::serialize_duration")]
    pub transfer_time: Duration,
    /// Time after which an HTTP/1.1 connection is closed if the head of its next request has not arrived.
    #[serde(serialize_with = "units::serialize_duration")]
    pub idle_time: Duration,
    /// Whether the messages of gRPC errors are cut, so that their headers pass through a proxy.
    pub short_errors: bool,
    /// Expected time in a machine's queue above which calls of busy connections are refused.
    #[serde(serialize_with = "units::serialize_duration")]
    pub queue_time_max: Duration,
    /// Whether the threads that consensus depends on ask the scheduler for precedence.
    pub urgent_threads: bool,
}

impl Default for OverloadSettings {
    fn default() -> Self {
        Self {
            memory_max: 512 * MIB,
            // Room for the largest payload that a host can be set to take.
            connection_memory_max: 130 * MIB,
            streams_max: 1_024,
            metadata_bytes_max: 16 << 10,
            uploads_max: 8,
            transfer_time: Duration::from_secs(60),
            // Load balancers usually keep an idle connection for 60 s, and must be the ones to close it.
            idle_time: Duration::from_secs(75),
            queue_time_max: Duration::from_millis(500),
            short_errors: true,
            urgent_threads: true,
        }
    }
}

impl OverloadSettings {
    /// The rules that these settings break, each with its keys. The first key is the one to change.
    pub(super) fn mistakes(&self, payload_bytes_max: u64) -> Vec<(Vec<&'static str>, String)> {
        const MEMORY: &str = "overload.memory_max";
        const OF_CONNECTION: &str = "overload.connection_memory_max";
        let numbers = [
            (MEMORY, self.memory_max, MIB, 1 << 40),
            ("overload.streams_max", self.streams_max, 1, 65_536),
            ("overload.metadata_bytes_max", self.metadata_bytes_max, 1 << 10, MIB),
            ("overload.uploads_max", self.uploads_max as u64, 1, 1_024),
        ];
        let mut mistakes = Vec::new();
        for (key, value, min, max) in numbers {
            if value < min || value > max {
                mistakes.push((vec![key], format!("must be {min} to {max}, but is {value}")));
            }
        }
        for (key, time) in [
            ("overload.transfer_time", self.transfer_time),
            ("overload.idle_time", self.idle_time),
            ("overload.queue_time_max", self.queue_time_max),
        ] {
            if time < Duration::from_millis(10) || time > Duration::from_secs(86_400) {
                mistakes.push((vec![key], "must be 10ms to 24h".to_owned()));
            }
        }
        // A compressed message counts as twice the largest payload until it is decompressed.
        let least = payload_bytes_max.saturating_mul(2).saturating_add(MIB);
        if self.connection_memory_max < least {
            let message =
                format!("must be at least twice requests.payload_bytes_max plus 1MiB, {}", format_size(least));
            mistakes.push((vec![OF_CONNECTION, "requests.payload_bytes_max"], message));
        }
        if self.memory_max / 3 < self.connection_memory_max {
            let message = format!("must be at least three times {OF_CONNECTION}, so that other connections have room");
            mistakes.push((vec![MEMORY, OF_CONNECTION], message));
        }
        mistakes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_has_room_for_a_request_and_the_host_for_several_connections() {
        let keys = |settings: OverloadSettings, payload| -> Vec<&str> {
            settings.mistakes(payload).into_iter().map(|(keys, _)| keys[0]).collect()
        };
        let usual = OverloadSettings::default;
        assert!(keys(usual(), MIB).is_empty() && keys(usual(), 64 * MIB).is_empty());
        let small = OverloadSettings { connection_memory_max: 128 * MIB, ..usual() };
        assert_eq!(keys(small, 64 * MIB), ["overload.connection_memory_max"]);
        assert_eq!(keys(OverloadSettings { memory_max: 256 * MIB, ..usual() }, MIB), ["overload.memory_max"]);
        assert_eq!(keys(OverloadSettings { streams_max: 0, ..usual() }, MIB), ["overload.streams_max"]);
    }
}
