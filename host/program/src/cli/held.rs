//! What the commands that restore, clone or recover machines say about their calls and alarms, which wait for a release.

use clap::Args;
use serde_json::{Value, json};
use telegraft_cli_base::{connect::Connection, failure::Failure, output::Output};
use telegraft_proto::v1::{ListCalls, calls_client::CallsClient};

/// What must be true before a release. A call that is refused has failed for good.
pub const BEFORE_RELEASE: &str = "make sure that the original no longer runs, and that the destinations, secrets, grants \
                                  and machines that the calls need are there";

/// The flag of the commands that restore machines.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct AlarmHold {
    /// Fire none of the module's alarms until `telegraft machine calls release`. Otherwise those that are overdue fire at once
    #[arg(long)]
    pub hold_alarms: bool,
}

impl AlarmHold {
    /// The flag with a space before it, for a command that continues this one; empty if it was not given.
    pub fn flag(self) -> &'static str {
        if self.hold_alarms { " --hold-alarms" } else { "" }
    }

    /// Refuses a host that cannot release machines. It would ignore the flag, and fire the alarms.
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

    /// Prints the notice for people, after that of [`Held`].
    pub fn print(self, output: Output) {
        if self.hold_alarms {
            output.line("note: no alarm fires until that release: `telegraft machine alarms` lists and cancels them.");
        }
    }

    /// Adds the notice to a command's JSON object.
    pub fn added_to(self, mut result: Value) -> Value {
        result["alarms_held"] = json!(self.hold_alarms);
        result
    }
}

/// The machines that a command has left held.
#[derive(Clone, Copy)]
pub enum Held<'a> {
    /// The machine with this name.
    One(&'a str),
    /// All that it has restored.
    Restored,
    /// All of a recovered cluster that have ever made a call.
    Recovered,
}

impl Held<'_> {
    fn command(self) -> String {
        let machines = if let Self::One(name) = self { name } else { "'*'" };
        format!("telegraft machine calls release --machine {machines}")
    }

    /// Prints the notice for people.
    pub fn print(self, output: Output) {
        let held = match self {
            Self::One(name) => format!("{name} is held: it sends"),
            Self::Restored => "the restored machines are held: they send".to_owned(),
            Self::Recovered => "machines that have made calls are held: they send".to_owned(),
        };
        output.line(&format!(
            "note: {held} no calls to servers or other machines until you run\n  {}\n  First {BEFORE_RELEASE}.",
            self.command()
        ));
    }

    /// Adds the notice to a command's JSON object.
    pub fn added_to(self, mut result: Value) -> Value {
        (result["held"], result["release"]) = (json!(true), json!(self.command()));
        result
    }
}
