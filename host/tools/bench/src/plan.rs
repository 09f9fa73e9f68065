//! The description of one run: how many clients call which hosts, when, and for how long.

use std::time::Duration;

use clap::ValueEnum;

use crate::link::Level;

/// When clients send their calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Each client sends its next call after the reply to the last one.
    Closed,
    /// So many calls a second, whether the earlier ones are answered or not.
    Open(u32),
    /// Like `Open`, with more calls than the cluster can take. If clients make `pauses`, a connection sends none for as
    /// long as a refusal's `RetryInfo` says.
    Overload { rate: u32, pauses: bool },
    /// Clients begin one after the other, and read and write in turns; together at most so many calls a second.
    Ramp(Option<u32>),
}

/// The hosts that get the calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum To {
    All,
    Leader,
    Follower,
}

/// How a run loses the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// SIGKILL, halfway.
    Killed,
    /// SIGTERM, halfway.
    Stopped,
    /// SIGKILL, at the beginning. The run ends as soon as writes are answered again.
    KilledAtOnce,
    /// On a given cluster: whenever and however its operator likes.
    ByOperator,
}

impl Loss {
    /// What was done to the leader.
    pub fn verb(self) -> &'static str {
        if self == Self::Stopped { "stopped" } else { "killed" }
    }
}

/// One run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub pace: Pace,
    pub to: To,
    pub clients: usize,
    pub clients_per_connection: usize,
    /// Whether the calls of a connection share a `ClientStream`.
    pub streams: bool,
    pub reads_percent: u8,
    pub consistency: Level,
    /// Whether writes carry a client id and a request id.
    pub sessions: bool,
    /// With a loss, a failed call is retried on the next host until it succeeds.
    pub loss: Option<Loss>,
    pub warmup: Duration,
    pub measured: Duration,
    /// Deadline of one attempt.
    pub timeout: Duration,
}

impl Plan {
    /// Writes in a closed loop.
    pub const STRESS: Self = Self {
        pace: Pace::Closed,
        to: To::All,
        clients: 64,
        clients_per_connection: 16,
        streams: false,
        reads_percent: 0,
        consistency: Level::Local,
        sessions: false,
        loss: None,
        warmup: Duration::from_secs(2),
        measured: Duration::from_secs(10),
        timeout: Duration::from_secs(5),
    };

    /// The same through streams.
    pub const STREAM: Self = Self { clients: 1_024, clients_per_connection: 512, streams: true, ..Self::STRESS };

    /// Connections to each host, so that none serves more than `clients_per_connection` clients.
    pub fn connections_per_host(&self, hosts: usize) -> usize {
        self.clients.div_ceil(hosts).div_ceil(self.clients_per_connection)
    }

    /// The rate that is given, in calls a second.
    pub fn rate(&self) -> Option<u32> {
        match self.pace {
            Pace::Closed => None,
            Pace::Open(rate) | Pace::Overload { rate, .. } => Some(rate),
            Pace::Ramp(rate) => rate,
        }
    }
}

/// The name of a value on the command line.
pub fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
