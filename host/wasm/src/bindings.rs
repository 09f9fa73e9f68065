//! The contract between host and module: its versions, and the Rust bindings of the newest one, generated from
//! `wit/machine.wit`. The component model compares types by their structure, so these bindings also serve version 0.1,
//! which has another context and fewer imports.

use wasmtime::component::{ComponentType, Lower};

pub(crate) use self::generated::{exports, telegraft};

#[allow(clippy::all, dead_code, missing_docs)]
mod generated {
    wasmtime::component::bindgen!({
        path: "../../wit",
        world: "state-machine-with-cancellation",
        imports: { default: trappable },
    });
}

/// A version of the contract that hosts run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contract {
    /// Version 0.1, whose context has no caller, and which has no events and alarms.
    V0_1,
    /// Version 0.2.
    V0_2,
}

impl Contract {
    /// The version that new modules are built for.
    pub const NEWEST: Self = Self::V0_2;

    /// All versions, the oldest first.
    pub(crate) const ALL: [Self; 2] = [Self::V0_1, Self::V0_2];

    /// The version of a component, for which `exports_instance` says whether it exports an instance with a name. If it
    /// exports `machine` in several versions, the oldest one counts, so that hosts which do not know the newer ones agree.
    pub(crate) fn exported(exports_instance: impl Fn(&str) -> bool) -> Option<Self> {
        Self::ALL.into_iter().find(|contract| exports_instance(&contract.qualified_name("machine")))
    }

    /// The full name of an interface or a world in this version: `telegraft:machine/store@0.2.0`.
    pub(crate) fn qualified_name(self, item: &str) -> String {
        let version = match self {
            Self::V0_1 => "0.1.0",
            Self::V0_2 => "0.2.0",
        };
        format!("telegraft:machine/{item}@{version}")
    }

    /// The full name of the world that modules of this version target.
    #[must_use]
    pub fn world(self) -> String {
        self.qualified_name("state-machine")
    }

    /// The full names of the interfaces that a module of this version may import.
    pub(crate) fn importable_interfaces(self) -> Vec<String> {
        let interfaces: &[&str] = match self {
            Self::V0_1 => &["types", "store", "log"],
            Self::V0_2 => &[
                "types",
                "store",
                "log",
                "events",
                "alarms",
                "calls",
                "settings",
                "files",
                "replies",
                "continuity",
                "tokens",
                "cancellation",
            ],
        };
        interfaces.iter().map(|interface| self.qualified_name(interface)).collect()
    }
}

/// The record `context` of version 0.1.
#[derive(ComponentType, Lower)]
#[component(record)]
pub(crate) struct ContextV0_1 {
    pub index: u64,
    #[component(name = "time-us")]
    pub time_us: u64,
    pub entropy: (u64, u64),
}
