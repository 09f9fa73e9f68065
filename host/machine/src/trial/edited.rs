//! Finds a migration that was edited after it ran. A machine never runs a migration again, so it would silently differ from a new one.
//!
//! A module does not tell its migrations apart, in any language. So `init` runs on empty databases: the active module and then the
//! candidate must run the same statements as the candidate alone.

use std::{cell::Cell, path::Path};

use telegraft_ports::{Ended, MachineFault};
use telegraft_proto::v1::EditedMigration;
use telegraft_sqlite::Database;
use telegraft_wasm::{Ask, Context, Guest, Prepared};

use super::setup::{Stop, TrialError, give_up_if};
use crate::state::{active::ActiveModule, schema};

/// Maximum number of statements of a call that are compared, and of migrations that are told apart.
const STATEMENTS_MAX: usize = 2_000;
const MIGRATIONS_MAX: u32 = 500;

/// The statements of `init` that may change something.
#[derive(Default)]
struct Statements {
    texts: Vec<String>,
    /// Whether they are all.
    are_complete: bool,
}

/// Runs migrations.
pub(super) struct Comparison<'a> {
    pub active: &'a ActiveModule,
    /// A folder for the databases, and their number so far.
    pub folder: (&'a Path, Cell<u32>),
    pub stop: Stop<'a>,
}

impl Comparison<'_> {
    /// The first migration of the active module that differs in a candidate with the same name, whose schema version is no lower.
    pub fn edited(&self, candidate: &Prepared, schema: u32) -> Result<Option<EditedMigration>, TrialError> {
        let old = &self.active.prepared;
        let applied = self.active.record.schema;
        let (database, mut was) = self.init(self.empty()?, old, None)?;
        if let Some(database) = database.filter(|_| was.are_complete && schema > applied) {
            let (_, rest) = self.init(database, candidate, Some(applied))?;
            was.texts.extend(rest.texts);
            was.are_complete = rest.are_complete;
        }
        let (_, is) = self.init(self.empty()?, candidate, None)?;
        let place = was.texts.iter().zip(&is.texts).take_while(|(one, other)| is_same(one, other)).count();
        let sides = [&was, &is];
        if sides.iter().all(|side| side.texts.len() == place)
            || sides.iter().any(|side| side.texts.len() == place && !side.are_complete)
        {
            return Ok(None);
        }
        let numbers = [self.migration_of(old, &was, place)?, self.migration_of(candidate, &is, place)?];
        let number = numbers[0].min(numbers[1]);
        let text =
            |side: &Statements, of: u32| side.texts.get(place).filter(|_| of == number).cloned().unwrap_or_default();
        Ok(Some(EditedMigration {
            number: number.min(applied),
            was: text(&was, numbers[0]),
            is: text(&is, numbers[1]),
        }))
    }

    /// The number of the migration that has the statement at `place`. Each begins with the first statement of an `init` from the
    /// version before it, even where that fails for lack of the tables.
    fn migration_of(&self, module: &Prepared, all: &Statements, place: usize) -> Result<u32, TrialError> {
        let mut number = 1;
        let mut after = 0;
        for from in 1..=self.active.record.schema.min(MIGRATIONS_MAX) {
            let (_, later) = self.init(self.empty()?, module, Some(from))?;
            let begin =
                later.texts.first().and_then(|first| all.texts.iter().skip(after).position(|one| is_same(one, first)));
            match begin.map(|begin| after + begin) {
                Some(begin) if begin > place => break,
                Some(begin) => (number, after) = (from + 1, begin + 1),
                None => {}
            }
        }
        Ok(number)
    }

    fn empty(&self) -> Result<Box<Database>, TrialError> {
        give_up_if(self.stop)?;
        let (folder, count) = &self.folder;
        let mut database = schema::open(&folder.join(format!("empty-{}.db", count.replace(count.get() + 1))))?;
        database.begin()?;
        Ok(Box::new(database))
    }

    fn init(
        &self,
        mut database: Box<Database>,
        module: &Prepared,
        from_schema: Option<u32>,
    ) -> Result<(Option<Box<Database>>, Statements), MachineFault> {
        let limits = self.active.limits;
        let context = Context { index: 1, time_us: 1, entropy: (1, 1) };
        let mut guest = match Guest::instantiate(module, limits.into(), self.active.label.clone(), None) {
            Ok(guest) => guest,
            Err(ended) => return ended.rejected().map(|_| (None, Statements::default())),
        };
        database.begin_long_trace(STATEMENTS_MAX);
        database.effects().begin(i64::MAX);
        database.enter_guest(&limits.into(), &context.stamp(), None);
        let (mut database, answer) = guest.ask(database, context, &Ask::Init { from_schema });
        if let Err(Ended::Fault(fault)) = answer {
            return Err(fault);
        }
        let trace =
            database.as_mut().map(|database| (database.leave_guest(), database.end_trace()).1).unwrap_or_default();
        let are_complete = answer.is_ok() && trace.statement_count <= STATEMENTS_MAX as u64;
        let changes = |sql: &String| !sql.trim_start().get(..6).is_some_and(|word| word.eq_ignore_ascii_case("select"));
        let texts =
            trace.statements.into_iter().take(STATEMENTS_MAX).map(|statement| statement.sql).filter(changes).collect();
        Ok((database, Statements { texts, are_complete }))
    }
}

/// Whether two statements differ only in their spaces and comments.
fn is_same(one: &str, other: &str) -> bool {
    letters(one) == letters(other)
}

/// A statement without the spaces and the comments that are outside of quotes.
fn letters(mut sql: &str) -> String {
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
