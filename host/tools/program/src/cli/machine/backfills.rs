//! `telegraft machine backfills`: shows how far the backfills of one machine or of many are.
//!
//! Hosts know nothing of backfills. The modules' libraries keep their progress in a table, and take each step in an
//! alarm (guest/rust/src/backfills.rs), so this reads both.

use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    error_details::{Cause, Refusal},
    failure::Failure,
    output::{Output, counted, format_count},
};
use telegraft_proto::v1::{
    Alarm, Consistency, ListAlarms, SelectRows, SqlValue, alarms_client::AlarmsClient, sql_value,
};

use crate::cli::{
    many::{Selection, is_prefix},
    sql::{json_value, value_text},
};

const ALARM_NAME: &str = "telegraft/backfill";
const PROGRESS_QUERY: &str = "SELECT name, phase, rows_done, rows_total FROM telegraft_backfills ORDER BY position";
/// Returns one row: the word `from`, followed by the key of the first row of the next step.
const NEXT_KEY_QUERY: &str = "SELECT * FROM telegraft_backfill_keys WHERE mark = 'from'";
/// Number of alarms that one call lists.
const PAGE_SIZE: u32 = 1_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum BackfillState {
    /// An earlier backfill of the same migration is not done.
    Waiting,
    Counting,
    Running,
    Done,
    /// Its last step has failed, and is tried again.
    Failing,
    /// Its alarm has failed too often, and fires again only when an operator retries it.
    Parked,
    /// Its alarm waits for the machine's release.
    Held,
    /// Its alarm is gone.
    Stopped,
}

impl BackfillState {
    /// The state's word in tables and in JSON. The phase that a machine reports for a backfill is recognized by the
    /// same word, so these words are not only for display.
    fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Counting => "counting",
            Self::Running => "running",
            Self::Done => "done",
            Self::Failing => "failing",
            Self::Parked => "parked",
            Self::Held => "held",
            Self::Stopped => "stopped",
        }
    }

    /// What an operator must do for a backfill that does not continue by itself.
    fn advice(self, machine: &str) -> Option<String> {
        Some(match self {
            Self::Parked => format!(
                "fix the row or the module, then run `telegraft machine alarms retry {ALARM_NAME} --machine {machine}`"
            ),
            Self::Held => format!("it continues after `telegraft machine calls release --machine {machine}`"),
            Self::Stopped => format!(
                "its alarm {ALARM_NAME} is gone. Activate a version with another migration, which may be empty: that finishes it"
            ),
            _ => return None,
        })
    }
}

struct Backfill {
    name: String,
    state: BackfillState,
    rows_done: u64,
    /// `None` until the rows are counted.
    rows_total: Option<u64>,
    /// Why its last step has failed; may be empty.
    failure: String,
    /// The key of the first row of the step that has failed; otherwise empty.
    failed_key: Vec<SqlValue>,
}

impl Backfill {
    /// Parses a row of [`PROGRESS_QUERY`]. `None` if it does not have the expected form.
    fn from_row(row: &[SqlValue]) -> Option<Self> {
        use sql_value::Value::{Integer, Text};
        let values: Vec<_> = row.iter().map(|value| value.value.as_ref()).collect::<Option<_>>()?;
        let [Text(name), Text(phase), Integer(done), Integer(total)] = values[..] else { return None };
        let phases = [BackfillState::Waiting, BackfillState::Counting, BackfillState::Running, BackfillState::Done];
        let state = phases.into_iter().find(|state| state.name() == phase)?;
        let rows_total =
            matches!(state, BackfillState::Running | BackfillState::Done).then_some(u64::try_from(*total).ok()?);
        Some(Self {
            name: name.clone(),
            state,
            rows_done: u64::try_from(*done).ok()?,
            rows_total,
            failure: String::new(),
            failed_key: Vec::new(),
        })
    }

    fn last_failure(&self) -> String {
        if self.failed_key.is_empty() {
            return self.failure.clone();
        }
        let key: Vec<String> = self.failed_key.iter().map(value_text).collect();
        format!("in the step from the key {}: {}", key.join(", "), self.failure)
    }

    fn rows(&self) -> String {
        let Some(total) = self.rows_total else { return String::new() };
        // Clients add and remove rows meanwhile, so more rows may be done than were counted. Only the end is 100%.
        let share = (self.rows_done.saturating_mul(100) / total.max(1)).min(99);
        let percent = if self.state == BackfillState::Done { 100 } else { share };
        format!("{} of {} ({percent}%)", format_count(self.rows_done), format_count(total))
    }
}

/// Runs `machine backfills`.
pub async fn run(target: &Target, output: Output) -> Result<(), Failure> {
    if is_prefix(&target.machine) {
        return run_for_many(target, output).await;
    }
    let backfills = fetch_backfills(target.connect().await?).await?;
    let name = if target.machine.is_empty() { telegraft_directory::MAIN_NAME } else { &target.machine };
    let machines = [(name.to_owned(), backfills)];
    if output.json {
        output.json(&as_json(&machines[0].1))?;
    } else if machines[0].1.is_empty() {
        output.line(&format!("{name} has no unfinished backfill"));
    } else {
        print(&machines, output);
    }
    check_progress(&machines)
}

/// Prints the unfinished backfills of all machines that `target` selects. After printing, it fails if a machine could
/// not be read, or if a backfill does not continue by itself.
async fn run_for_many(target: &Target, output: Output) -> Result<(), Failure> {
    let outcomes =
        Selection::resolve(target, &target.machine).await?.run_each("reading the backfills", fetch_backfills).await;
    let unfinished = outcomes.done.iter().filter(|(_, backfills)| !backfills.is_empty()).count() as u64;
    if output.json {
        let mut report = outcomes.to_json(|backfills| as_json(backfills));
        report["done"] = json!(unfinished == 0 && outcomes.failed.is_empty());
        output.json(&report)?;
    } else {
        if unfinished > 0 {
            print(&outcomes.done, output);
            output.line("");
        }
        let read = counted(outcomes.done.len() as u64, "machine");
        output.line(&format!("unfinished backfills in {} of {read}", format_count(unfinished)));
    }
    let progress = check_progress(&outcomes.done);
    outcomes.into_result().and(progress)
}

/// The backfills of a machine's newest migration; none if all are done.
async fn fetch_backfills(connection: Connection) -> Result<Vec<Backfill>, Failure> {
    let before = read_progress(&connection).await?;
    if before.is_empty() {
        return Ok(before);
    }
    let (alarm, is_held) = find_alarm(&connection).await?;
    // The last step removes both the alarm and the table. So a missing alarm may only mean that the backfills have
    // ended since the table was read, which a second read shows.
    let mut backfills = if alarm.is_some() { before } else { read_progress(&connection).await? };
    if let Some(current) = backfills.iter_mut().find(|backfill| backfill.state != BackfillState::Done) {
        current.state = match &alarm {
            None => BackfillState::Stopped,
            Some(Alarm { due_us: 0, .. }) => BackfillState::Parked,
            Some(_) if is_held => BackfillState::Held,
            Some(Alarm { failures: 1.., .. }) => BackfillState::Failing,
            Some(_) => current.state,
        };
        current.failure = alarm.filter(|alarm| alarm.failures > 0).map(|alarm| alarm.failure).unwrap_or_default();
        if !current.failure.is_empty() {
            current.failed_key = select(&connection, NEXT_KEY_QUERY).await?.into_iter().skip(1).collect();
        }
    }
    Ok(backfills)
}

/// Runs a linearizable query of the tables of backfills, and returns the values of all rows in one list. The list is
/// also empty if the machine refuses the statement, as it does when those tables do not exist.
async fn select(connection: &Connection, sql: &str) -> Result<Vec<SqlValue>, Failure> {
    let machine = connection.machine.clone();
    let consistency = Consistency::Linearizable.into();
    let request = SelectRows { machine, sql: sql.to_owned(), consistency, ..SelectRows::default() };
    match connection.machines().select(connection.request(request)).await {
        Ok(selected) => Ok(selected.into_inner().values),
        // The tables exist only while a backfill is unfinished.
        Err(status) if is_invalid_statement(&status) => Ok(Vec::new()),
        Err(status) => Err(Failure::from_read_status("reading the backfills", &status)),
    }
}

async fn read_progress(connection: &Connection) -> Result<Vec<Backfill>, Failure> {
    let values = select(connection, PROGRESS_QUERY).await?;
    let backfills: Option<Vec<Backfill>> = values.chunks(4).map(Backfill::from_row).collect();
    backfills.ok_or_else(|| Failure::refused("the table telegraft_backfills has a row that no library has written"))
}

fn is_invalid_statement(status: &tonic::Status) -> bool {
    Refusal::from_status(status).is_some_and(|refusal| refusal.cause == Cause::StatementInvalid)
}

/// The alarm of the next step, and whether the machine's alarms are held. The parked alarms are searched first. If the
/// alarm is not parked, it is among the earliest of the whole list, so that search ends soon.
async fn find_alarm(connection: &Connection) -> Result<(Option<Alarm>, bool), Failure> {
    for only_parked in [true, false] {
        let mut next = Some(String::new());
        while let Some(page_token) = next {
            let request = ListAlarms { machine: connection.machine.clone(), limit: PAGE_SIZE, page_token, only_parked };
            let page = AlarmsClient::new(connection.channel.clone()).list(connection.request(request)).await;
            let page = page.map_err(|status| Failure::from_read_status("listing the alarms", &status))?.into_inner();
            if let Some(alarm) = page.alarms.into_iter().find(|alarm| alarm.name == ALARM_NAME) {
                return Ok((Some(alarm), page.held));
            }
            next = Some(page.next_page_token).filter(|token| !token.is_empty());
        }
    }
    Ok((None, false))
}

/// All backfills, each with its machine.
fn with_machines(machines: &[(String, Vec<Backfill>)]) -> impl Iterator<Item = (&String, &Backfill)> {
    machines.iter().flat_map(|(machine, backfills)| backfills.iter().map(move |backfill| (machine, backfill)))
}

/// Fails if a backfill does not continue by itself, so that a script which waits for it ends.
fn check_progress(machines: &[(String, Vec<Backfill>)]) -> Result<(), Failure> {
    let mut stuck =
        with_machines(machines).filter_map(|(machine, one)| Some((machine, one, one.state.advice(machine)?)));
    let Some((machine, Backfill { name, state, .. }, advice)) = stuck.next() else { return Ok(()) };
    let others = match stuck.count() as u64 {
        0 => String::new(),
        others => format!(", and those of {} do not continue either", counted(others, "other machine")),
    };
    let name = name.escape_debug();
    let state = state.name();
    Err(Failure::refused(format!("the backfill {name} of {machine} is {state}{others}\n  what to do: {advice}")))
}

/// Prints a table with a row for each backfill of each machine. States that need attention are highlighted.
fn print(machines: &[(String, Vec<Backfill>)], output: Output) {
    let mut table = output.table(&["machine", "backfill", "state", "rows", "last failure"]);
    for (machine, backfill) in with_machines(machines) {
        let state = match backfill.state {
            BackfillState::Done => output.good("done"),
            state @ (BackfillState::Waiting | BackfillState::Counting | BackfillState::Running) => {
                Cell::new(state.name())
            }
            state => output.bad(state.name()),
        };
        let [name, failure] =
            [&backfill.name, &backfill.last_failure()].map(|text| Cell::new(text.replace(char::is_control, " ")));
        table.add_row([Cell::new(machine), name, state, Cell::new(backfill.rows()), failure]);
    }
    output.print_table(&table);
}

/// One machine's backfills for `--json`. `done` is true if the list is empty.
fn as_json(backfills: &[Backfill]) -> Value {
    let one = |Backfill { name, state, rows_done, rows_total, failure, failed_key }: &Backfill| {
        let failure = Some(failure).filter(|failure| !failure.is_empty());
        let failed_key = (!failed_key.is_empty()).then(|| failed_key.iter().map(json_value).collect::<Vec<_>>());
        json!({
            "name": name, "state": state.name(), "rows_done": rows_done, "rows_total": rows_total, "failure": failure,
            "failed_key": failed_key,
        })
    };
    json!({ "done": backfills.is_empty(), "backfills": backfills.iter().map(one).collect::<Vec<_>>() })
}
