//! The bounds of a host's subscribers (docs/clients/events.md), with their defaults and rules.

use std::time::Duration;

use serde::Serialize;

use super::units;

const MIB: u64 = 1 << 20;

/// The bounds of what subscribers can make a host hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EventSettings {
    /// Maximum number of subscribers of all machines.
    pub subscribers_max: u64,
    /// Maximum number of topics and prefixes of one subscription.
    pub topics_max: u64,
    /// Size of the events in one subscriber's queue at which it takes no more, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub subscriber_bytes_max: u64,
    /// Maximum size of the queues and topics of all subscribers, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub memory_max: u64,
    /// Time for which a subscriber may take no events while some wait.
    #[serde(serialize_with = "units::serialize_duration")]
    pub slow_time: Duration,
}

impl Default for EventSettings {
    fn default() -> Self {
        Self {
            // Fewer than the streams of a connection between hosts, which carries other calls too.
            subscribers_max: 15_000,
            topics_max: 4_096,
            subscriber_bytes_max: MIB,
            memory_max: 256 * MIB,
            slow_time: Duration::from_secs(10),
        }
    }
}

impl EventSettings {
    /// The key and the explanation of each value that is out of its range.
    pub(super) fn mistakes(&self) -> Vec<(&'static str, String)> {
        let numbers = [
            ("events.subscribers_max", self.subscribers_max, 1, 10_000_000),
            ("events.topics_max", self.topics_max, 1, 65_536),
            ("events.subscriber_bytes_max", self.subscriber_bytes_max, 1 << 10, 64 * MIB),
            ("events.memory_max", self.memory_max, MIB, 1 << 40),
        ];
        let mut mistakes = Vec::new();
        for (key, value, min, max) in numbers {
            if value < min || value > max {
                mistakes.push((key, format!("must be {min} to {max}, but is {value}")));
            }
        }
        if !(Duration::from_secs(1)..=Duration::from_secs(86_400)).contains(&self.slow_time) {
            mistakes.push(("events.slow_time", "must be 1s to 24h".to_owned()));
        }
        mistakes
    }
}
