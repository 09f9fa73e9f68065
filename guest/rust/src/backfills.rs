//! Backfills: work on all rows of a table that a migration leaves to later entries. Owns their order, their progress,
//! and the size of their steps; `cursor` owns which rows a step gets.
//!
//! While any is unfinished, the table `telegraft_backfills` has a row for each backfill of the newest migration, and
//! the alarm `telegraft/backfill` is set. `telegraft machine backfills` reads both. The libraries for the other
//! languages use the same.

mod cursor;
#[cfg(test)]
mod tests;

use prost::Message as _;

use self::cursor::Cursor;
use crate::{Alarm, Command, Failure, Query, StoreError, Value, params};

/// The alarm that takes the next step.
const ALARM: &str = "telegraft/backfill";
/// Default numbers of rows in a step. Either takes a few milliseconds.
const UPDATE_ROWS: u32 = 1_000;
const FUNCTION_ROWS: u32 = 100;
/// Before the work begins, the rows are counted. A counting step covers this many times the rows of a working step.
const COUNT_FACTOR: u32 = 10;

/// `phase` is 'waiting', 'counting', 'running' or 'done'. `step_rows` is the size of the next step.
const CREATE: &str = "CREATE TABLE IF NOT EXISTS telegraft_backfills (position INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, \
                      phase TEXT NOT NULL, rows_done INTEGER NOT NULL, rows_total INTEGER NOT NULL, step_rows INTEGER NOT NULL)";
const UNFINISHED: &str =
    "SELECT name, phase, step_rows FROM telegraft_backfills WHERE phase <> 'done' ORDER BY position";

/// Work on every row that a table has, in small steps between clients' writes. A [`Migration`](crate::Migration) starts
/// it.
///
/// ```
/// use telegraft_guest::{Backfill, Migration};
///
/// const TOTALS: Backfill = Backfill::update("totals", "orders", "id", "total = price * quantity");
///
/// const MIGRATIONS: &[Migration] = &[
///     Migration::new(&["CREATE TABLE orders (id INTEGER PRIMARY KEY, price INTEGER, quantity INTEGER)"]),
///     Migration::new(&["ALTER TABLE orders ADD COLUMN total INTEGER"]).backfills(&[TOTALS]),
/// ];
/// ```
///
/// The module's own writes must keep the rows right that they insert or change, and the work must be right for these
/// rows too: it may or may not reach them.
#[derive(Clone, Copy)]
pub struct Backfill {
    name: &'static str,
    table: &'static str,
    key: &'static str,
    work: Work,
    step_rows: u32,
}

#[derive(Clone, Copy)]
enum Work {
    Update(&'static str),
    Function(BackfillStep),
}

/// The code of a [`Backfill`]. It gets a condition in SQL for the rows of one step, which may be none:
/// `format!("SELECT id, name FROM users WHERE {batch}")`. The condition names the table, so give that no alias.
pub type BackfillStep = fn(&Command<'_>, batch: &str) -> Result<(), Failure>;

impl Backfill {
    /// A backfill that runs `UPDATE table SET set`, on 1,000 rows in each step.
    ///
    /// `name` is unique in the module. `key` has the columns of the table's primary key (`"chat, id"`), or `"rowid"`.
    pub const fn update(name: &'static str, table: &'static str, key: &'static str, set: &'static str) -> Self {
        Self { name, table, key, work: Work::Update(set), step_rows: UPDATE_ROWS }
    }

    /// A backfill that calls `step` for 100 rows at a time; otherwise as [`Backfill::update`].
    pub const fn run(name: &'static str, table: &'static str, key: &'static str, step: BackfillStep) -> Self {
        Self { name, table, key, work: Work::Function(step), step_rows: FUNCTION_ROWS }
    }

    /// Sets the maximum number of rows in a step.
    ///
    /// # Panics
    ///
    /// If `rows` is 0.
    #[must_use]
    pub const fn step_rows(mut self, rows: u32) -> Self {
        assert!(rows > 0, "a step of a backfill has at least one row");
        self.step_rows = rows;
        self
    }

    /// Whether all rows have been handled.
    ///
    /// # Errors
    ///
    /// The store's errors.
    pub fn is_done(&self, query: &Query<'_>) -> Result<bool, Failure> {
        Ok(unfinished_backfills(query)?.iter().all(|progress| progress.name != self.name))
    }

    fn cursor<'a>(&self, command: &'a Command<'a>) -> Cursor<'a> {
        Cursor::new(command, self.table, self.key)
    }

    /// Does the backfill's work on the rows that the SQL condition `batch` selects.
    fn process_batch(&self, command: &Command<'_>, batch: &str) -> Result<(), Failure> {
        match self.work {
            Work::Update(set) => {
                command.execute(&format!("UPDATE {} SET {set}\nWHERE {batch}", self.table), params![])?;
                Ok(())
            }
            Work::Function(step) => step(command, batch),
        }
    }

    fn set_phase(&self, command: &Command<'_>, phase: &str) -> Result<(), Failure> {
        command.execute("UPDATE telegraft_backfills SET phase = ?2 WHERE name = ?1", params![self.name, phase])?;
        Ok(())
    }

    /// Adds the next batch to the total number of rows. After the last batch, it rewinds the cursor and starts the
    /// work.
    fn count_next_batch(&self, command: &Command<'_>, rows: u32) -> Result<(), Failure> {
        let cursor = self.cursor(command);
        let sql = "UPDATE telegraft_backfills SET rows_total = rows_total + ?2, step_rows = ?3 WHERE name = ?1";
        command.execute(
            sql,
            params![self.name, cursor.select_batch(rows.saturating_mul(COUNT_FACTOR))?, self.next_step_rows(rows)],
        )?;
        if cursor.advance()? { Ok(()) } else { cursor.rewind().and_then(|()| self.set_phase(command, "running")) }
    }

    /// The size of the step that follows a successful step of `rows`. After failures have shrunk the steps, they grow
    /// back by only a sixteenth at a time, because each new failure would delay the alarm.
    fn next_step_rows(&self, rows: u32) -> u32 {
        rows.saturating_add(rows / 16 + 1).min(self.step_rows)
    }

    /// Does the work on the next `rows` rows, records the progress, and marks the backfill as done after its last row.
    fn run_next_batch(&self, command: &Command<'_>, rows: u32) -> Result<(), Failure> {
        let cursor = self.cursor(command);
        let handled = cursor.select_batch(rows)?;
        self.process_batch(command, &cursor.batch_condition())?;
        let sql = "UPDATE telegraft_backfills SET rows_done = rows_done + ?2, step_rows = ?3 WHERE name = ?1";
        command.execute(sql, params![self.name, handled, self.next_step_rows(rows)])?;
        if cursor.advance()? { Ok(()) } else { self.set_phase(command, "done") }
    }
}

/// How far an unfinished backfill is.
struct Progress {
    name: String,
    phase: String,
    step_rows: u32,
}

/// The unfinished backfills, in their order.
fn unfinished_backfills(query: &Query<'_>) -> Result<Vec<Progress>, Failure> {
    let values = match query.query_rows(UNFINISHED, params![]) {
        // The table exists only while there are any.
        Err(StoreError::Invalid(_)) => return Ok(Vec::new()),
        rows => rows?.values,
    };
    let mut values = values.into_iter();
    let mut all = Vec::new();
    while let Some(Value::Text(name)) = values.next() {
        all.push(Progress { name, phase: crate::column(2, &mut values)?, step_rows: crate::column(3, &mut values)? });
    }
    Ok(all)
}

/// The backfills of one migration. Its functions are pointers, so that a module without backfills has none of this
/// code, and does not import alarms.
#[derive(Clone, Copy)]
pub(crate) struct Backfills {
    all: &'static [Backfill],
    /// Leaves the work to alarms.
    pub start: Action,
    /// Does all work that is left, now.
    pub finish: Action,
    /// Gives up the work that is left.
    pub abandon: Action,
}

type Action = fn(&Backfills, &Command<'_>) -> Result<(), Failure>;

impl Backfills {
    pub(crate) const fn new(all: &'static [Backfill]) -> Self {
        Self { all, start: Self::start_all, finish: Self::finish_all, abandon: Self::abandon_all }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.all.iter().map(|backfill| backfill.name)
    }

    /// Registers all backfills as waiting, and sets the alarm for the first step. Fails if the store has an unfinished
    /// backfill that is not among them, because its progress would be lost.
    fn start_all(&self, command: &Command<'_>) -> Result<(), Failure> {
        for progress in unfinished_backfills(command)? {
            self.find_by_name(&progress.name)?;
        }
        command.execute(CREATE, params![])?;
        command.execute("DELETE FROM telegraft_backfills", params![])?;
        for (position, backfill) in self.all.iter().enumerate() {
            // Run the work on no rows, so that a mistake in its SQL fails the activation and every test, instead of
            // a later alarm.
            backfill.process_batch(command, &backfill.cursor(command).empty_condition())?;
            let sql = "INSERT INTO telegraft_backfills VALUES (?1, ?2, 'waiting', 0, 0, ?3)";
            command.execute(sql, params![position, backfill.name, backfill.step_rows])?;
        }
        self.schedule(command)
    }

    /// Completes the unfinished backfills within the current entry, because the next migration may rely on their
    /// results.
    fn finish_all(&self, command: &Command<'_>) -> Result<(), Failure> {
        if !self.is_unfinished(command)? {
            return Ok(());
        }
        while let Some((backfill, progress)) = self.current(command)? {
            // The total only serves to report progress, so counting is skipped here.
            if progress.phase == "counting" {
                backfill.cursor(command).rewind()?;
                backfill.set_phase(command, "running")?;
            }
            let rows = if matches!(backfill.work, Work::Update(_)) { u32::MAX } else { progress.step_rows };
            backfill.run_next_batch(command, rows).map_err(|Failure { code, message }| {
                Failure::new(
                    code,
                    format!("the backfill {} must end before the next migration: {message}", backfill.name),
                )
            })?;
        }
        command.cancel_alarm(ALARM);
        drop_tables(command)
    }

    fn abandon_all(&self, command: &Command<'_>) -> Result<(), Failure> {
        if !self.is_unfinished(command)? {
            return Ok(());
        }
        command.cancel_alarm(ALARM);
        drop_tables(command)
    }

    /// Whether the store lists any of these backfills as unfinished.
    fn is_unfinished(&self, query: &Query<'_>) -> Result<bool, Failure> {
        Ok(unfinished_backfills(query)?.iter().any(|progress| self.names().any(|name| name == progress.name)))
    }

    /// Takes a step if `alarm` is the one for that; otherwise `None`.
    pub(crate) fn on_alarm(&self, command: &Command<'_>, alarm: &[u8]) -> Option<Result<(), Failure>> {
        let failures = Alarm::decode(alarm).ok().filter(|alarm| alarm.name == ALARM)?.failures;
        // Each failure cuts the step to a quarter, because the step may have exceeded a limit. If the cause is a bad
        // row instead, the smaller steps still complete the rows before that row.
        let reduced = |rows: u32| rows.checked_shr(failures.saturating_mul(2)).unwrap_or(0).max(1);
        let step = || {
            if let Some((backfill, progress)) = self.current(command)? {
                let run_step =
                    if progress.phase == "counting" { Backfill::count_next_batch } else { Backfill::run_next_batch };
                run_step(backfill, command, reduced(progress.step_rows.min(backfill.step_rows)))?;
            }
            self.schedule(command)
        };
        Some(step())
    }

    /// Asks for the next step, or cleans up after the last one.
    fn schedule(&self, command: &Command<'_>) -> Result<(), Failure> {
        if self.current(command)?.is_none() {
            return drop_tables(command);
        }
        command.set_alarm(ALARM, command.now_us(), &[]);
        Ok(())
    }

    /// The first unfinished backfill with its progress; `None` if all are done. If that backfill is still waiting, this
    /// starts it. A backfill of an empty table is done at once, and the next one is tried.
    fn current(&self, command: &Command<'_>) -> Result<Option<(&Backfill, Progress)>, Failure> {
        while let Some(progress) = unfinished_backfills(command)?.into_iter().next() {
            let backfill = self.find_by_name(&progress.name)?;
            if progress.phase != "waiting" {
                return Ok(Some((backfill, progress)));
            }
            backfill.set_phase(command, if backfill.cursor(command).begin()? { "counting" } else { "done" })?;
        }
        Ok(None)
    }

    fn find_by_name(&self, name: &str) -> Result<&Backfill, Failure> {
        self.all.iter().find(|backfill| backfill.name == name).ok_or_else(|| {
            Failure::failed_precondition(format!(
                "the backfill {name} is unfinished, and this module does not have it: let the module that began it finish it"
            ))
        })
    }
}

fn drop_tables(command: &Command<'_>) -> Result<(), Failure> {
    command.execute("DROP TABLE IF EXISTS telegraft_backfills", params![])?;
    command.execute(cursor::DROP, params![])?;
    Ok(())
}
