//! How a run fails.

use std::fmt;

use telegraft_ports::{MachineFault, chain};

/// Something that a machine did, and must not do.
pub struct Difference {
    /// What has happened, without names and values. A shortened script must fail with the same kind.
    pub kind: String,
    pub details: String,
}

impl Difference {
    pub fn new(kind: impl Into<String>, details: impl Into<String>) -> Difference {
        Difference { kind: kind.into(), details: details.into() }
    }

    /// The machine has `found` where plain SQLite has `expected`.
    pub fn between(kind: impl Into<String>, found: impl fmt::Display, expected: impl fmt::Display) -> Difference {
        Difference::new(kind, format!("  the machine:  {found}\n  plain SQLite: {expected}"))
    }

    /// Says where the difference was found.
    pub fn at(self, place: impl fmt::Display) -> Difference {
        Difference { details: format!("  at {place}\n{}", self.details), ..self }
    }
}

impl From<MachineFault> for Difference {
    fn from(fault: MachineFault) -> Difference {
        Difference::new(format!("the machine has a fault ({:?})", fault.kind), format!("  {}", chain(&fault)))
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n{}", self.kind, self.details)
    }
}
