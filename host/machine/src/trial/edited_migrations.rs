//! Finds a migration that was edited after it ran. A machine never runs a migration again, so it would silently differ
//! from a new one.
//!
//! The host does not know a module's migrations. So `init` runs on empty databases: the active module and then the
//! candidate must run the same statements as the candidate alone. A guest library records each named migration just
//! before it runs, which tells their statements apart. These migrations may run in any order that gives the same
//! schema as their list, apart from the order of columns.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use telegraft_ports::{CallAbort, MachineFault, truncate_text};
use telegraft_proto::v1::{EditedMigration, edited_migration::Kind};
use telegraft_sqlite::{Database, Trace, Value, on_large_stack};
use telegraft_wasm::{Context, Guest, GuestRequest, PreparedModule};

use super::{
    guest_tables::{BACKFILL_TABLES, MIGRATIONS_TABLE},
    schema_parts::SchemaParts,
    setup::{StopCheck, TrialError, TrialFolder, check_not_stopped},
    value_text::literal,
};
use crate::state::{active::ActiveModule, schema};

/// Maximum size of the statements of a call, with their parameters, in MiB. A comparison has them in memory.
const STATEMENTS_MEBIBYTES_MAX: usize = 16;
/// Maximum number of migrations without names that are told apart.
const MIGRATIONS_MAX: u32 = 500;
/// Maximum length of a statement in a report, in bytes.
const SHOWN_BYTES_MAX: usize = 4 << 10;
/// Number of bytes of a longer statement that are shown before its first difference.
const CONTEXT_BYTES: usize = 100;

/// A statement of `init` that may change something.
#[derive(Clone)]
struct Statement {
    sql: String,
    /// What is compared of `sql`.
    bare_sql: String,
    params: Vec<Value>,
    /// The number of its migration, if that has a name.
    migration: Option<u32>,
}

impl Statement {
    fn has_text_of(&self, other: &Self) -> bool {
        self.bare_sql == other.bare_sql
    }

    fn repeats(&self, other: &Self) -> bool {
        self.has_text_of(other) && self.params == other.params
    }

    /// Whether it keeps track of a backfill.
    fn is_of_backfill(&self) -> bool {
        BACKFILL_TABLES.iter().any(|table| self.sql.contains(table))
    }

    fn describe(&self) -> String {
        if self.params.is_empty() {
            return self.sql.clone();
        }
        format!("{} with {}", self.sql, self.params.iter().map(literal).collect::<Vec<_>>().join(", "))
    }
}

/// The statements of a call of `init`.
#[derive(Default)]
struct Statements {
    list: Vec<Statement>,
    /// The names of the migrations that it has recorded, by their numbers.
    names: BTreeMap<u32, String>,
    /// Whether the call has succeeded. Otherwise `list` and `names` end early.
    has_succeeded: bool,
}

impl Statements {
    fn from_trace(trace: Trace, has_succeeded: bool) -> Self {
        let mut statements = Self { has_succeeded, ..Self::default() };
        let mut migration = None;
        for traced in trace.statements {
            let is_select = traced.sql.trim_start().get(..6).is_some_and(|word| word.eq_ignore_ascii_case("select"));
            if traced.sql.contains(MIGRATIONS_TABLE) {
                if let [_, Value::Integer(number), Value::Text(name)] = &traced.params[..]
                    && let Ok(number) = u32::try_from(*number)
                {
                    statements.names.insert(number, name.clone());
                    migration = Some(number);
                }
            } else if !is_select {
                let bare_sql = without_spaces_and_comments(&traced.sql);
                statements.list.push(Statement { sql: traced.sql, bare_sql, params: traced.params, migration });
            }
        }
        statements
    }

    fn number_of(&self, name: &str) -> Option<u32> {
        self.names.iter().find(|(_, own)| *own == name).map(|(number, _)| *number)
    }

    /// The first of the `recorded` migrations that is not among these, which lead from nothing to the version `schema`.
    ///
    /// After a rollback to a module from before a name, the migration is known by its position again. So a name is
    /// missed only if these migrations or the `active_names` have a name at its position.
    fn first_missing<'a>(
        &self,
        schema: u32,
        mut recorded: impl Iterator<Item = (&'a u32, &'a String)>,
        active_names: &BTreeMap<u32, String>,
    ) -> Option<EditedMigration> {
        let has_all_names = self.has_succeeded || self.names.contains_key(&schema);
        let is_named = |number: &u32| active_names.contains_key(number) || self.names.contains_key(number);
        let (number, name) = recorded.find(|(number, name)| is_named(number) && self.number_of(name).is_none())?;
        has_all_names.then(|| EditedMigration {
            number: *number,
            name: name.clone(),
            kind: Kind::Missing.into(),
            ..EditedMigration::default()
        })
    }

    /// The first of these migrations that runs later than its list says, on a machine that has `recorded` these names.
    fn first_late(&self, recorded: &BTreeMap<u32, String>) -> Option<EditedMigration> {
        let (number, name) =
            self.names.iter().find(|(number, name)| recorded.get(*number).is_some_and(|run| run != *name))?;
        Some(EditedMigration { number: *number, name: name.clone(), ..EditedMigration::default() })
    }

    /// The statements of the named migration with this number, without those that keep track of backfills.
    fn of_migration(&self, number: u32) -> impl Iterator<Item = &Statement> {
        self.list.iter().filter(move |statement| statement.migration == Some(number) && !statement.is_of_backfill())
    }

    /// Whether the migrations without a name have all statements of the migration `number` of `other`.
    fn has_unnamed_copy(&self, other: &Self, number: u32) -> bool {
        let key = |one: &Statement| (one.bare_sql.clone(), one.params.iter().map(literal).collect::<Vec<_>>());
        let unnamed: BTreeSet<_> = self.list.iter().filter(|own| own.migration.is_none()).map(key).collect();
        let has = |statement: &Statement| unnamed.contains(&key(statement));
        other.of_migration(number).next().is_some() && other.of_migration(number).all(has)
    }

    /// Numbers and sorts the named migrations as a machine does that has run `old`, up to the schema version `applied`.
    /// Returns whether their order has changed.
    fn sort_after(&mut self, old: &Self, applied: u32) -> bool {
        let mut numbers = BTreeMap::new();
        let mut last_number = applied;
        for (own_number, name) in &self.names {
            let has_run_without_name = *own_number <= applied && !old.names.contains_key(own_number);
            let number = match old.number_of(name) {
                Some(number) => number,
                None if has_run_without_name => *own_number,
                None => {
                    last_number = last_number.saturating_add(1);
                    last_number
                }
            };
            numbers.insert(*own_number, number);
        }
        for statement in &mut self.list {
            statement.migration = statement.migration.and_then(|own_number| numbers.get(&own_number).copied());
        }
        self.list.sort_by_key(|statement| statement.migration);
        numbers.iter().any(|(own_number, number)| own_number != number)
    }
}

/// The position of the first statement whose text differs; `None` if there is none, as far as both sides are known.
fn first_differing_text(was: &Statements, is: &Statements) -> Option<usize> {
    let place = was.list.iter().zip(&is.list).take_while(|(one, other)| one.has_text_of(other)).count();
    let sides = [was, is];
    let are_equal = sides.iter().all(|side| side.list.len() == place);
    let is_cut_off_before_a_difference = sides.iter().any(|side| side.list.len() == place && !side.has_succeeded);
    (!are_equal && !is_cut_off_before_a_difference).then_some(place)
}

/// How the schema of a `machine` that runs this migration `late` differs from that of the `list`'s order, if it does.
fn schema_difference(
    late: EditedMigration,
    machine: &Database,
    list: &Database,
) -> Result<Option<EditedMigration>, MachineFault> {
    let of_machine = SchemaParts::read(machine.host())?;
    let of_list = SchemaParts::read(list.host())?;
    Ok((of_machine != of_list).then(|| EditedMigration {
        was: of_machine.describe_missing_from(&of_list),
        is: of_list.describe_missing_from(&of_machine),
        kind: Kind::OtherSchema.into(),
        ..late
    }))
}

/// The first difference between the migrations that a machine has run and those of a candidate. At most one is set.
#[derive(Default)]
pub(super) struct FirstEdit {
    pub migration: Option<EditedMigration>,
    /// The statements differ only in their parameters.
    pub parameters: Option<EditedMigration>,
}

/// Runs migrations.
pub(super) struct MigrationComparison<'a> {
    active: &'a ActiveModule,
    /// A folder for the databases.
    folder: &'a Path,
    /// The number of databases that were created there.
    database_count: Cell<u32>,
    stop: StopCheck<'a>,
}

impl<'a> MigrationComparison<'a> {
    pub fn new(active: &'a ActiveModule, folder: &'a TrialFolder, stop: StopCheck<'a>) -> Self {
        Self { active, folder: folder.path(), database_count: Cell::new(0), stop }
    }

    /// The first `recorded` migration up to the version `schema` that a candidate of that version lacks. If it
    /// `continues_active`, as a later version of the active module, it must keep the names that this module has.
    pub fn first_missing(
        &self,
        candidate: &PreparedModule,
        schema: u32,
        recorded: &BTreeMap<u32, String>,
        continues_active: bool,
    ) -> Result<Option<EditedMigration>, TrialError> {
        if recorded.range(..=schema).next().is_none() {
            return Ok(None);
        }
        let (_, is) = self.trace_init(self.empty_database()?, candidate, None)?;
        let mut active_names = BTreeMap::new();
        if continues_active && recorded.values().any(|name| is.number_of(name).is_none()) {
            active_names = self.trace_init(self.empty_database()?, &self.active.prepared, None)?.1.names;
        }
        Ok(is.first_missing(schema, recorded.range(..=schema), &active_names))
    }

    /// Whether the active module has a named migration that the candidate lacks.
    pub fn lacks_active_name(&self, candidate: &PreparedModule) -> Result<bool, TrialError> {
        let (_, was) = self.trace_init(self.empty_database()?, &self.active.prepared, None)?;
        if was.names.is_empty() {
            return Ok(false);
        }
        let (_, is) = self.trace_init(self.empty_database()?, candidate, None)?;
        Ok(was.names.values().any(|name| is.number_of(name).is_none()))
    }

    /// The first migration of the active module that differs in a candidate with the same name, whose schema version is
    /// no lower. The live machine has `recorded` these names of migrations.
    pub fn first_edited(
        &self,
        candidate: &PreparedModule,
        schema: u32,
        recorded: &BTreeMap<u32, String>,
    ) -> Result<FirstEdit, TrialError> {
        let old = &self.active.prepared;
        let applied = self.active.record.schema;
        let (database, mut was) = self.trace_init(self.empty_database()?, old, None)?;
        let active_names = was.names.clone();
        // A name that a migration has got after it ran may not be recorded yet. Then only its position counts.
        for (_, name) in was.names.extract_if(.., |_, name| !recorded.values().any(|own| *own == *name)) {
            if let Some(database) = &database {
                // The table is the module's own, so it may be missing or have any other form.
                let _ =
                    database.host().execute("DELETE FROM telegraft_migrations WHERE name = ?1 -- _telegraft_", [name]);
            }
        }
        // What an existing machine runs after the active module's migrations.
        let (machine_database, rest) = match database {
            Some(database) if was.has_succeeded && schema > applied => {
                self.trace_init(database, candidate, Some(applied))?
            }
            database => {
                let has_succeeded = was.has_succeeded;
                (database, Statements { has_succeeded, ..Statements::default() })
            }
        };
        // What a new machine runs.
        let (list_database, mut is) = self.trace_init(self.empty_database()?, candidate, None)?;
        if let Some(missing) = is.first_missing(schema, recorded.range(..=applied), &active_names) {
            return Ok(FirstEdit { migration: Some(missing), parameters: None });
        }
        let is_reordered = is.sort_after(&was, applied);
        if is_reordered
            && rest.has_succeeded
            && is.has_succeeded
            && let (Some(machine), Some(list)) = (machine_database, list_database)
            && let Some(late) = is.first_late(recorded)
            && let Some(difference) = schema_difference(late, &machine, &list)?
        {
            return Ok(FirstEdit { migration: Some(difference), parameters: None });
        }
        if is_reordered && !is.has_succeeded {
            // The statements that have not run would belong somewhere in the middle.
            return Ok(FirstEdit::default());
        }
        let old_count = was.list.len();
        was.list.extend_from_slice(&rest.list);
        was.has_succeeded = rest.has_succeeded;
        // Parameters may be random, and are then equal only if all statements before them are. In another order, the
        // work of backfills comes at other places too.
        let comparable_count = if is_reordered { 0 } else { old_count };
        if is_reordered {
            was.list.retain(|statement| !statement.is_of_backfill());
            is.list.retain(|statement| !statement.is_of_backfill());
        }
        let text_place = first_differing_text(&was, &is);
        let mut pairs = was.list.iter().zip(&is.list).take(comparable_count);
        let parameter_place = pairs.position(|(one, other)| one.params != other.params && !one.is_of_backfill());
        let Some(place) = text_place.or(parameter_place) else { return Ok(FirstEdit::default()) };

        let old_number = self.migration_of(old, &was, place)?;
        let new_number = self.migration_of(candidate, &is, place)?;
        let number = old_number.min(new_number);
        // If a side's statement belongs to a later migration, the edited one lacks a statement on that side.
        let text = |side: &Statements, side_number: u32| match side.list.get(place) {
            Some(statement) if side_number == number => statement.describe(),
            _ => String::new(),
        };
        // After a merge, the machine would repeat a statement that it has run, and the one at `place` has only moved.
        let displaced = was.list.get(place..comparable_count).unwrap_or_default();
        let runs_twice = rest.list.first().is_some_and(|next| displaced.iter().any(|one| one.repeats(next)));
        let has_moved = displaced.first().is_some_and(|first| is.list.iter().skip(place).any(|one| one.repeats(first)));
        let kind = if runs_twice && has_moved { Kind::Displaced } else { Kind::Unspecified };
        let [old_text, new_text] = excerpts(&text(&was, old_number), &text(&is, new_number));
        let edited = Some(EditedMigration {
            number: number.min(applied),
            name: was.names.get(&number.min(applied)).cloned().unwrap_or_default(),
            was: old_text,
            is: new_text,
            kind: kind.into(),
        });
        Ok(match text_place {
            Some(_) => FirstEdit { migration: edited, parameters: None },
            None => FirstEdit { migration: None, parameters: edited },
        })
    }

    /// A migration of `target` that the active module's downgrade to the version `schema` undoes. A downgrade is told
    /// only that number, and undoes what the machine has run last. After a merge, that may be part of `target`.
    ///
    /// The machine has `recorded` these names before the downgrade.
    pub fn first_undone(
        &self,
        target: &PreparedModule,
        schema: u32,
        recorded: &BTreeMap<u32, String>,
    ) -> Result<Option<EditedMigration>, TrialError> {
        // Without names, all machines have run the same migrations up to that version.
        if recorded.range(..=schema).next().is_none() {
            return Ok(None);
        }
        let (_, active) = self.trace_init(self.empty_database()?, &self.active.prepared, None)?;
        let (_, wanted) = self.trace_init(self.empty_database()?, target, None)?;
        // The target may have a migration from before that got its name.
        let is_wanted = |name: &str| {
            wanted.number_of(name).is_some()
                || active.number_of(name).is_some_and(|number| wanted.has_unnamed_copy(&active, number))
        };
        if recorded.range(..=schema).all(|(_, name)| is_wanted(name)) {
            return Ok(None);
        }
        let undone = recorded.iter().find(|(number, name)| **number > schema && is_wanted(name));
        Ok(undone.map(|(number, name)| EditedMigration {
            number: *number,
            name: name.clone(),
            kind: Kind::Undone.into(),
            ..EditedMigration::default()
        }))
    }

    /// The number of the migration that has the statement at `place`, among `all` statements of the module's `init`
    /// from nothing.
    ///
    /// The first statement of a migration without a name is found by running `init` from the version before it on an
    /// empty database. That works even if the statement then fails for lack of its tables.
    fn migration_of(&self, module: &PreparedModule, all: &Statements, place: usize) -> Result<u32, TrialError> {
        match all.list.get(place) {
            Some(Statement { migration: Some(number), .. }) => return Ok(*number),
            None if !all.names.is_empty() => return Ok(u32::MAX),
            _ => {}
        }
        let mut number = 1;
        let mut after = 0;
        for from in 1..=self.active.record.schema.min(MIGRATIONS_MAX) {
            let (_, later) = self.trace_init(self.empty_database()?, module, Some(from))?;
            let begin =
                later.list.first().and_then(|first| all.list.iter().skip(after).position(|one| one.has_text_of(first)));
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

    /// Runs a module's `init`, and returns the database, unless it is lost, with the statements that were not a
    /// `SELECT`.
    fn trace_init(
        &self,
        database: Box<Database>,
        module: &PreparedModule,
        from_schema: Option<u32>,
    ) -> Result<(Option<Box<Database>>, Statements), TrialError> {
        let (database, trace, has_succeeded) =
            on_large_stack(|| self.trace_init_on_this_stack(database, module, from_schema))?;
        if has_succeeded && (trace.statements.len() as u64) < trace.statement_count {
            return Err(TrialError::LongMigrations { mebibytes_max: STATEMENTS_MEBIBYTES_MAX });
        }
        Ok((database, Statements::from_trace(trace, has_succeeded)))
    }

    /// Returns the database, the trace, and whether the call has succeeded.
    fn trace_init_on_this_stack(
        &self,
        mut database: Box<Database>,
        module: &PreparedModule,
        from_schema: Option<u32>,
    ) -> Result<(Option<Box<Database>>, Trace, bool), MachineFault> {
        let limits = self.active.limits;
        let context = Context { index: 1, time_us: 1, entropy: (1, 1) };
        let mut guest = match Guest::instantiate(module, limits.into(), self.active.label.clone(), None) {
            Ok(guest) => guest,
            Err(ended) => return ended.into_rejection().map(|_| (None, Trace::default(), false)),
        };
        database.begin_whole_trace(STATEMENTS_MEBIBYTES_MAX << 20);
        database.effects().begin(i64::MAX);
        database.enter_guest(&limits.into(), &context.stamp());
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
        Ok((database, trace, answer.is_ok()))
    }
}

/// Two statements for a report. Of long ones, that is the part around their first difference.
fn excerpts(was: &str, is: &str) -> [String; 2] {
    let equal_bytes = was.bytes().zip(is.bytes()).take_while(|(one, other)| one == other).count();
    let is_long = was.len().max(is.len()) > SHOWN_BYTES_MAX;
    let begin = if is_long { was.floor_char_boundary(equal_bytes.saturating_sub(CONTEXT_BYTES)) } else { 0 };
    [was, is].map(|statement| {
        let shown = truncate_text(&statement[begin..], SHOWN_BYTES_MAX);
        let before = if begin > 0 { "…" } else { "" };
        let after = if begin + shown.len() < statement.len() { "…" } else { "" };
        [before, shown, after].concat()
    })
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

    fn is_same(one: &str, other: &str) -> bool {
        without_spaces_and_comments(one) == without_spaces_and_comments(other)
    }

    #[test]
    fn long_statements_are_shown_from_their_first_difference_on() {
        let statement = |middle| format!("{0}{middle}{0}", "é".repeat(3_000));
        let [was, is] = excerpts(&statement("ä"), &statement("ö"));
        assert!(was.starts_with(&format!("…{}äé", "é".repeat(50))) && was.ends_with("é…"), "{was}");
        assert_eq!(is, was.replace('ä', "ö"));
    }

    #[test]
    fn spaces_and_comments_count_only_within_quotes() {
        assert!(is_same("CREATE TABLE é (a /* it's */) -- one\n", "CREATE  TABLE é(a)"));
        for other in ["DEFAULT 'todo -- a'", "DEFAULT 'to do -- b'", "DEFAULT 'to do -- a"] {
            assert!(!is_same("DEFAULT 'to do -- a'", other), "{other}");
        }
    }
}
