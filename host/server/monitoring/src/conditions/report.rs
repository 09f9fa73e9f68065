//! One condition in a host's list, with where it was found.

use telegraft_conditions::Condition;

/// Who has found a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The host's own checks of itself and of its replicas.
    Check,
    /// A feature or a controller.
    Feature,
}

/// A condition, and where it was found. That decides who may see it.
#[derive(Clone, Debug)]
pub struct Reported {
    /// What is wrong.
    pub condition: Condition,
    /// Who has found it.
    pub source: Source,
    /// The group of the replica at which it was found; `None` if it was found in the host or in the cluster.
    pub group: Option<u64>,
}

impl Reported {
    /// Conditions that were all found in the same place.
    pub fn all(conditions: Vec<Condition>, source: Source, group: Option<u64>) -> impl Iterator<Item = Self> {
        conditions.into_iter().map(move |condition| Self { condition, source, group })
    }

    /// Whether `telegraft status` fails because of it.
    pub fn fails_status(&self) -> bool {
        self.condition.kind.severity.fails_status()
    }
}
