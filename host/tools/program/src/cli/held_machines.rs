//! A machine that was restored, cloned or recovered is *held*: it sends no calls and no webhooks until an operator
//! releases it, because its original may still run. This file has what commands print about that, and the flag that
//! holds alarms too.

use std::{collections::BTreeSet, fmt, ops::RangeInclusive, str::FromStr};

use clap::Args;
use serde_json::{Value, json};
use telegraft_cli_base::{connect::Connection, failure::Failure, output::Output};
use telegraft_proto::v1::{ListCalls, calls_client::CallsClient};

/// What must be true before a release. A call that is refused afterwards has failed permanently.
pub const BEFORE_RELEASE: &str = "make sure that the original no longer runs, and that the destinations, secrets, grants \
                                  and machines that the calls need are there";

/// The flag of the commands that restore machines.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct AlarmHold {
    /// Fire none of the module's alarms until `telegraft machine calls release`. Otherwise those that are overdue fire
    /// at once
    #[arg(long)]
    pub hold_alarms: bool,
}

impl AlarmHold {
    /// The flag with a space before it, for a command that continues this one; empty if it was not given.
    pub fn flag(self) -> &'static str {
        if self.hold_alarms { " --hold-alarms" } else { "" }
    }

    /// Fails if the flag is given and the host's release cannot hold machines. Such a host would ignore the flag, and
    /// fire the alarms.
    pub async fn check(self, connection: &Connection) -> Result<(), Failure> {
        if !self.hold_alarms {
            return Ok(());
        }
        let request = connection.request(ListCalls { limit: 1, ..ListCalls::default() });
        match CallsClient::new(connection.channel.clone()).list(request).await {
            Err(status) if status.code() == tonic::Code::Unimplemented => Err(Failure::refused(
                "this host cannot hold alarms: upgrade all hosts first (docs/operating/upgrade.md)",
            )),
            _ => Ok(()),
        }
    }

    /// Prints the notice for people, after that of [`HeldMachines`].
    pub fn print(self, output: Output) {
        if self.hold_alarms {
            output.line("note: no alarm fires until that release: `telegraft machine alarms --machine NAME` lists and cancels them.");
        }
    }

    /// Adds the notice to a command's JSON object.
    pub fn add_to_json(self, mut result: Value) -> Value {
        result["alarms_held"] = json!(self.hold_alarms);
        result
    }
}

/// The machines that a command has left held.
#[derive(Clone, Copy)]
pub enum HeldMachines<'a> {
    /// The machine with this name.
    One(&'a str),
    /// The machines that match this pattern and have these groups. The cluster has other machines too, which may be
    /// copies that must stay held.
    InGroups(&'a str, &'a GroupRanges),
    /// All machines of a cluster that the command has restored or recovered.
    All,
}

impl HeldMachines<'_> {
    fn release_command(self) -> String {
        let machines = match self {
            Self::One(name) => name.to_owned(),
            Self::InGroups(pattern, groups) => format!("'{pattern}' --groups {groups}"),
            Self::All => "'*'".to_owned(),
        };
        format!("telegraft machine calls release --machine {machines}")
    }

    /// Prints the notice for people.
    pub fn print(self, output: Output) {
        let held = match self {
            Self::One(name) => format!("{name} is held: it sends"),
            Self::InGroups(..) => "the restored machines are held: they send".to_owned(),
            Self::All => "all machines are held, also new ones: they send".to_owned(),
        };
        output.line(&format!(
            "note: {held} no calls to servers or other machines, and no webhooks, until you run\n  {}\n  First {BEFORE_RELEASE}.",
            self.release_command()
        ));
    }

    /// Adds the notice to a command's JSON object.
    pub fn add_to_json(self, mut result: Value) -> Value {
        result["held"] = json!(true);
        result["release"] = json!(self.release_command());
        result
    }
}

/// Prints the notice of a cluster that has got records of another one, for people.
pub fn print_new_machines_notice(output: Output) {
    output.line(
        "note: the cluster has records of another one, so each new machine is held, and restored webhooks wait. If the original no \
         longer runs, end that with\n  telegraft machine calls release --machine main",
    );
}

/// The numbers of some machines' Raft groups. Unlike a name, a group never stands for another machine. As text:
/// `4-9,12`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupRanges(Vec<RangeInclusive<u64>>);

impl GroupRanges {
    /// Whether a group is among them.
    pub fn contains(&self, group: u64) -> bool {
        self.0.iter().any(|range| range.contains(&group))
    }
}

impl From<BTreeSet<u64>> for GroupRanges {
    fn from(groups: BTreeSet<u64>) -> Self {
        let groups: Vec<u64> = groups.into_iter().collect();
        let runs = groups.chunk_by(|one, next| one + 1 == *next);
        Self(runs.filter_map(|run| Some(*run.first()?..=*run.last()?)).collect())
    }
}

impl FromStr for GroupRanges {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
        };
        text.split(',').map(range).collect::<Option<_>>().map(Self).ok_or("write numbers and ranges, such as 4-9,12")
    }
}

impl fmt::Display for GroupRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |range: &RangeInclusive<u64>| {
            if range.start() == range.end() {
                range.start().to_string()
            } else {
                format!("{}-{}", range.start(), range.end())
            }
        };
        f.write_str(&self.0.iter().map(shown).collect::<Vec<_>>().join(","))
    }
}
