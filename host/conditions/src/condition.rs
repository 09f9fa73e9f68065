//! A kind that holds now, and what it holds for.

use std::{fmt, time::SystemTime};

use crate::kind::Kind;

/// What a condition is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The whole cluster.
    Cluster,
    /// The host that reports the condition.
    Host,
    /// Another host, by its id.
    Peer(u64),
    /// A machine, by its name.
    Machine(String),
    /// A project, by its name.
    Project(String),
    /// A rollout, by its number.
    Rollout(u64),
    /// A webhook, by its name.
    Webhook(String),
    /// A domain that has a public certificate.
    Domain(String),
    /// An issuer of tokens, by its URL.
    Issuer(String),
    /// A configuration key.
    Setting(String),
}

impl fmt::Display for Subject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => write!(formatter, "the cluster"),
            Self::Host => write!(formatter, "this host"),
            Self::Peer(id) => write!(formatter, "host {id}"),
            Self::Machine(name) => write!(formatter, "the machine {name}"),
            Self::Project(name) => write!(formatter, "the project {name}"),
            Self::Rollout(number) => write!(formatter, "rollout {number}"),
            Self::Webhook(name) => write!(formatter, "the webhook {name}"),
            Self::Domain(name) => write!(formatter, "the domain {name}"),
            Self::Issuer(url) => write!(formatter, "the issuer {url}"),
            Self::Setting(key) => write!(formatter, "the key {key}"),
        }
    }
}

/// Something that is wrong now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// What is wrong, how much it matters, and what to do.
    pub kind: &'static Kind,
    /// What it is wrong with.
    pub subject: Subject,
    /// The details of this case, such as an error or a file's name. It is understood without the kind's summary.
    pub message: String,
    /// Since when it holds. `None` if its source does not know; the host then uses the time when it first saw it.
    pub since: Option<SystemTime>,
}

impl Condition {
    /// A condition whose source does not know since when it holds.
    pub fn new(kind: &'static Kind, subject: Subject, message: impl Into<String>) -> Self {
        Self { kind, subject, message: message.into(), since: None }
    }

    /// Sets the time since when the condition holds.
    #[must_use]
    pub fn since(self, time: SystemTime) -> Self {
        Self { since: Some(time), ..self }
    }
}
