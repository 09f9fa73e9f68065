//! Runs a command for all machines of a prefix. This file selects the machines of `--machine 'PREFIX*'`, works on
//! several of them at once, and shows a progress bar. `report` prints the outcomes, and `rows` joins the results of
//! `sql`.
//!
//! Most commands call [`run`] if [`is_prefix`]. A command that asks for a confirmation before it acts, or that prints a
//! table, uses a [`Selection`] and its [`Outcomes`].

mod report;
pub mod rows;

use futures::{StreamExt as _, stream};
use indicatif::{ProgressBar, ProgressStyle};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    machines,
    operation::{Operation, without_progress},
    output::Output,
    streams::is_stderr_json,
};
use telegraft_directory::check_machines;
use telegraft_proto::Selector;

pub use self::report::{MachineReport, Outcomes, abbreviate_names};

/// Number of machines that are worked on at once, unless a command sets another. Their writes share the hosts' fsyncs,
/// and leave room for those of clients.
const AT_ONCE: usize = 8;

/// Whether a value of `--machine` stands for all machines of a prefix.
pub fn is_prefix(selector: &str) -> bool {
    Selector(selector).is_prefix()
}

/// Does `work` for each machine of the target's prefix, and prints the report. `doing` is like "setting the limits".
///
/// # Errors
///
/// Fails if no machine matches, or if any has failed.
pub async fn run(
    target: &Target,
    doing: &str,
    output: Output,
    work: impl AsyncFn(Connection) -> Result<MachineReport, Failure>,
) -> Result<(), Failure> {
    Selection::resolve(target, &target.machine).await?.run_each(doing, work).await.report(output)
}

/// Like [`run`], but the target may also be one machine, whose outcome is then printed as it is.
///
/// # Errors
///
/// See [`run`]. Returns a single machine's own failure.
pub async fn run_or_one(
    target: &Target,
    doing: &str,
    output: Output,
    work: impl AsyncFn(Connection) -> Result<MachineReport, Failure>,
) -> Result<(), Failure> {
    if is_prefix(&target.machine) {
        run(target, doing, output, work).await
    } else {
        work(target.connect().await?).await?.print(output)
    }
}

/// The machines that a command is about.
pub struct Selection {
    /// `PREFIX*` or `*`, or a name.
    pub selector: String,
    /// A connection whose calls name no machine.
    pub connection: Connection,
    /// The machines' names, sorted.
    pub names: Vec<String>,
    at_once: usize,
}

impl Selection {
    /// Connects, and lists the machines of a prefix that the caller may see. A name selects itself, whether it exists
    /// or not.
    ///
    /// # Errors
    ///
    /// Fails if the selector is malformed or matches nothing, or if the machines cannot be listed.
    pub async fn resolve(target: &Target, selector: &str) -> Result<Self, Failure> {
        check_machines(selector).map_err(Failure::usage)?;
        let connection = Connection::to_any(&target.hosts, target.timeout).await?;
        let names = match Selector(selector).prefix() {
            Some(prefix) => {
                machines::freshest_list(&connection, prefix).await?.into_iter().map(|one| one.name).collect()
            }
            None => vec![selector.to_owned()],
        };
        if names.is_empty() {
            return Err(Failure::refused(format!(
                "no machine matches {selector}\n  what to do: `telegraft machine list` shows the machines for which you have the \
                 permission `inspect`"
            )));
        }
        Ok(Self::from_names(connection, selector, names))
    }

    /// Machines whose names are known already.
    pub fn from_names(connection: Connection, selector: &str, names: Vec<String>) -> Self {
        Self { selector: selector.to_owned(), connection, names, at_once: AT_ONCE }
    }

    /// Works on this many machines at once.
    pub fn at_once(self, at_once: usize) -> Self {
        Self { at_once: at_once.max(1), ..self }
    }

    /// Runs `work` for each machine, with a connection whose calls name that machine. A machine that fails does not
    /// stop the others. Shows one progress bar, instead of the progress of the operations within `work`.
    pub async fn run_each<T>(&self, doing: &str, work: impl AsyncFn(Connection) -> Result<T, Failure>) -> Outcomes<T> {
        let bar = machines_bar(doing, self.names.len() as u64);
        let one = async |name: &String| {
            let outcome = work(self.connection.to_machine(name)).await;
            bar.inc(1);
            (name.clone(), outcome)
        };
        let all = stream::iter(&self.names).map(one).buffer_unordered(self.at_once).collect::<Vec<_>>();
        let operation = Operation::repeatable(doing).with_bar(bar.clone()).counting("machines");
        Outcomes::new(&self.selector, operation.wait(without_progress(all)).await)
    }
}

/// A bar that counts machines on a terminal.
pub fn machines_bar(doing: &str, machines: u64) -> ProgressBar {
    let bar = if is_stderr_json() { ProgressBar::hidden() } else { ProgressBar::new(machines) };
    if let Ok(style) = ProgressStyle::with_template("{msg} {wide_bar} {human_pos}/{human_len} machines, {elapsed}") {
        bar.set_style(style);
    }
    bar.with_message(doing.to_owned())
}
