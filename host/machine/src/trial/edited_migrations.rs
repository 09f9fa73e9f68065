//! Finds a migration that was edited after it ran. A machine never runs a migration again, so it would silently differ
//! from a new one.
//!
//! A module does not tell its migrations apart, in any language. So `trace_init` runs on empty databases: the active
//! module and then the candidate must run the same statements as the candidate alone.

use std::{cell::Cell, path::Path};

use telegraft_ports::{CallAbort, MachineFault};
use telegraft_proto::v1::EditedMigration;
use telegraft_sqlite::Database;
use telegraft_wasm::{Context, Guest, GuestRequest, PreparedModule};

use super::setup::{StopCheck, TrialError, check_not_stopped};
use crate::state::{active::ActiveModule, schema};

/// Maximum number of statements of a call that are compared, and of migrations that are told apart.
const STATEMENTS_MAX: usize = 2_000;
const MIGRATIONS_MAX: u32 = 500;

/// The statements of `trace_init` that may change something.
#[derive(Default)]
struct Statements {
    texts: Vec<String>,
    /// Whether they are all.
    are_complete: bool,
}

/// Runs migrations.
pub(super) struct MigrationComparison<'a> {
    pub active: &'a ActiveModule,
    /// A folder for the databases.
    pub folder: &'a Path,
    /// The number of databases that were created there.
    pub database_count: Cell<u32>,
    pub stop: StopCheck<'a>,
}

impl MigrationComparison<'_> {
    /// The first migration of the active module that differs in a candidate with the same name, whose schema version is
    /// no lower.
    pub fn first_edited(&self, candidate: &PreparedModule, schema: u32) -> Result<Option<EditedMigration>, TrialError> {
        let old = &self.active.prepared;
        let applied = self.active.record.schema;
        // What an existing machine runs: the active module's migrations, and then the candidate's further ones.
        let (database, mut was) = self.trace_init(self.empty_database()?, old, None)?;
        if was.are_complete
            && schema > applied
            && let Some(database) = database
        {
            let (_, rest) = self.trace_init(database, candidate, Some(applied))?;
            was.texts.extend(rest.texts);
            was.are_complete = rest.are_complete;
        }
        // What a new machine runs.
        let (_, is) = self.trace_init(self.empty_database()?, candidate, None)?;
        // The position of the first statement that differs.
        let place = was.texts.iter().zip(&is.texts).take_while(|(one, other)| is_same(one, other)).count();
        let sides = [&was, &is];
        let are_equal = sides.iter().all(|side| side.texts.len() == place);
        let is_cut_off_before_a_difference = sides.iter().any(|side| side.texts.len() == place && !side.are_complete);
        if are_equal || is_cut_off_before_a_difference {
            return Ok(None);
        }
        let old_number = self.migration_of(old, &was, place)?;
        let new_number = self.migration_of(candidate, &is, place)?;
        let number = old_number.min(new_number);
        // If a side's statement belongs to a later migration, the edited one lacks a statement on that side.
        let text = |side: &Statements, side_number: u32| match side.texts.get(place) {
            Some(text) if side_number == number => text.clone(),
            _ => String::new(),
        };
        Ok(Some(EditedMigration {
            number: number.min(applied),
            was: text(&was, old_number),
            is: text(&is, new_number),
        }))
    }

    /// The number of the migration that has the statement at `place`, among `all` statements of the module's
    /// `trace_init` from nothing.
    ///
    /// A migration's first statement is found by running `trace_init` from the version before it on an empty database.
    /// That works even if the statement then fails for lack of its tables.
    fn migration_of(&self, module: &PreparedModule, all: &Statements, place: usize) -> Result<u32, TrialError> {
        let mut number = 1;
        let mut after = 0;
        for from in 1..=self.active.record.schema.min(MIGRATIONS_MAX) {
            let (_, later) = self.trace_init(self.empty_database()?, module, Some(from))?;
            let begin =
                later.texts.first().and_then(|first| all.texts.iter().skip(after).position(|one| is_same(one, first)));
            match begin.map(|begin| after + begin) {
                Some(begin) if begin > place => break,
                Some(begin) => {
                    number = from + 1;
                    after = begin + 1;
                }
                None => {}
            }
        }
        Ok(number)
    }

    fn empty_database(&self) -> Result<Box<Database>, TrialError> {
        check_not_stopped(self.stop)?;
        let number = self.database_count.replace(self.database_count.get() + 1);
        let mut database = schema::open(&self.folder.join(format!("empty-{number}.db")))?;
        database.begin()?;
        Ok(Box::new(database))
    }

    /// Runs a module's `trace_init`, and returns the database, unless it is lost, with the statements that were not a
    /// `SELECT`.
    fn trace_init(
        &self,
        mut database: Box<Database>,
        module: &PreparedModule,
        from_schema: Option<u32>,
    ) -> Result<(Option<Box<Database>>, Statements), MachineFault> {
        let limits = self.active.limits;
        let context = Context { index: 1, time_us: 1, entropy: (1, 1) };
        let mut guest = match Guest::instantiate(module, limits.into(), self.active.label.clone(), None) {
            Ok(guest) => guest,
            Err(ended) => return ended.into_rejection().map(|_| (None, Statements::default())),
        };
        database.begin_long_trace(STATEMENTS_MAX);
        database.effects().begin(i64::MAX);
        database.enter_guest(&limits.into(), &context.stamp(), None);
        let (mut database, answer) = guest.ask(database, context, &GuestRequest::Init { from_schema });
        if let Err(CallAbort::Fault(fault)) = answer {
            return Err(fault);
        }
        let trace = match &mut database {
            Some(database) => {
                database.leave_guest();
                database.end_trace()
            }
            None => Default::default(),
        };
        let are_complete = answer.is_ok() && trace.statement_count <= STATEMENTS_MAX as u64;
        let changes = |sql: &String| !sql.trim_start().get(..6).is_some_and(|word| word.eq_ignore_ascii_case("select"));
        let texts =
            trace.statements.into_iter().take(STATEMENTS_MAX).map(|statement| statement.sql).filter(changes).collect();
        Ok((database, Statements { texts, are_complete }))
    }
}

/// Whether two statements differ only in their spaces and comments.
fn is_same(one: &str, other: &str) -> bool {
    without_spaces_and_comments(one) == without_spaces_and_comments(other)
}

/// A statement without the spaces and the comments that are outside of quotes.
fn without_spaces_and_comments(mut sql: &str) -> String {
    let mut kept = String::new();
    while let Some(first) = sql.chars().next() {
        let up_to = |from: usize, end: &str| sql[from..].find(end).map_or(sql.len(), |at| from + at + end.len());
        let (length, counts) = match first {
            '\'' | '"' | '`' => (up_to(1, &sql[..1]), true),
            _ if sql.starts_with("--") => (up_to(2, "\n"), false),
            _ if sql.starts_with("/*") => (up_to(2, "*/"), false),
            _ => (first.len_utf8(), !first.is_whitespace()),
        };
        kept += if counts { &sql[..length] } else { "" };
        sql = &sql[length..];
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_and_comments_count_only_within_quotes() {
        assert!(is_same("CREATE TABLE é (a /* it's */) -- one\n", "CREATE  TABLE é(a)"));
        for other in ["DEFAULT 'todo -- a'", "DEFAULT 'to do -- b'", "DEFAULT 'to do -- a"] {
            assert!(!is_same("DEFAULT 'to do -- a'", other), "{other}");
        }
    }
}
