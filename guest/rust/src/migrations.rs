//! Migrations: a list of a module's tables and their changes, with one [`Migration`] for each schema version, the
//! oldest first. Its length is the module's schema version. A machine runs named migrations in its own order, which is
//! that of the list unless a merge has put a new one before one that has run.

use crate::{
    Backfill, Command, Failure, ON_ALARM,
    backfills::Backfills,
    migration_records::{self, Record},
    params,
};

/// The change from one schema version to the next, in SQL, and in code if SQL does not suffice.
///
/// ```
/// use telegraft_guest::Migration;
///
/// const MIGRATIONS: &[Migration] = &[
///     Migration::new(&["CREATE TABLE notes (id BLOB PRIMARY KEY, text TEXT NOT NULL) WITHOUT ROWID"]),
///     Migration::new(&["ALTER TABLE notes ADD COLUMN title TEXT NOT NULL DEFAULT ''"])
///         .down(&["ALTER TABLE notes DROP COLUMN title"]),
///     Migration::new(&["CREATE TABLE tags (name TEXT PRIMARY KEY)"]).named("tags"),
/// ];
/// ```
///
/// Never change a migration that was once active: add another one for a new schema version.
#[derive(Clone, Copy)]
pub struct Migration {
    name: Option<&'static str>,
    up: &'static [&'static str],
    then: Option<Step>,
    down: Option<&'static [&'static str]>,
    backfills: Option<Backfills>,
}

/// Code that is part of a [`Migration`].
pub type Step = fn(&Command<'_>) -> Result<(), Failure>;

impl Migration {
    /// A migration that runs these statements in order. Each must be a single statement.
    pub const fn new(up: &'static [&'static str]) -> Self {
        Self { name: None, up, then: None, down: None, backfills: None }
    }

    /// Gives it a name, by which machines record that it has run. Two branches that each add a named migration can be
    /// merged in any order. All later migrations need names too.
    #[must_use]
    pub const fn named(mut self, name: &'static str) -> Self {
        self.name = Some(name);
        self
    }

    /// Adds code that runs after the statements.
    #[must_use]
    pub const fn then(mut self, then: Step) -> Self {
        self.then = Some(then);
        self
    }

    /// Adds work on the rows of large tables, which runs after the activation, one backfill after the other. If a later
    /// migration finds any unfinished, it first finishes them.
    #[must_use]
    pub const fn backfills(mut self, backfills: &'static [Backfill]) -> Self {
        self.backfills = Some(Backfills::new(backfills));
        self
    }

    /// Adds the statements that revert the migration, for [`downgrade`].
    #[must_use]
    pub const fn down(mut self, down: &'static [&'static str]) -> Self {
        self.down = Some(down);
        self
    }
}

/// The schema version after all `migrations`.
#[doc(hidden)]
pub const fn schema_of(migrations: &[Migration]) -> u32 {
    migrations.len() as u32
}

/// Whether the migration that a machine has run last may have backfills. Only these can be unfinished.
#[doc(hidden)]
pub const fn has_backfills(mut migrations: &[Migration]) -> bool {
    while let [earlier @ .., last] = migrations {
        if last.backfills.is_some() {
            return true;
        }
        if last.name.is_none() {
            break;
        }
        migrations = earlier;
    }
    false
}

fn has_names(migrations: &[Migration]) -> bool {
    migrations.iter().any(|migration| migration.name.is_some())
}

/// The migrations in the order in which this machine runs them, given the `records` of their module.
fn in_run_order(migrations: &[Migration], records: &[Record], applied_count: u32) -> Result<Vec<Migration>, Failure> {
    let names: Vec<_> = migrations.iter().map(|migration| migration.name).collect();
    let order = migration_records::run_order(&names, records, applied_count)?;
    Ok(order.into_iter().filter_map(|place| migrations.get(place).copied()).collect())
}

/// The records of the module that has run all these `migrations`. Without `module!`, the command lacks its name, so
/// it is recognized by the names of its migrations.
fn records_of_active_module(command: &Command<'_>, migrations: &[Migration]) -> Result<Vec<Record>, Failure> {
    if !has_names(migrations) {
        return Ok(Vec::new());
    }
    let mut records = migration_records::read(command)?;
    if let Some(module) = command.module_name() {
        records.retain(|record| record.module == module);
        return Ok(records);
    }
    let has_only_listed = |module: &str| {
        records.iter().filter(|record| record.module == module).all(|record| is_listed(record, migrations))
    };
    let mut newest = records.iter().filter(|one| one.position == schema_of(migrations) && has_only_listed(&one.module));
    let module = newest.next().map(|record| record.module.clone());
    if newest.next().is_some() {
        return Err(Failure::failed_precondition(
            "two modules of this machine have the same names for all their migrations",
        ));
    }
    records.retain(|record| Some(&record.module) == module.as_ref());
    Ok(records)
}

fn is_listed(record: &Record, migrations: &[Migration]) -> bool {
    migrations.iter().any(|migration| migration.name == Some(record.name.as_str()))
}

/// For a module whose name and records are unknown. Either it has recorded no name yet, or the machine has run the
/// migrations of another branch. Refuses if it may be the latter, because the order of the list would then be wrong.
fn check_no_other_branch(command: &Command<'_>, migrations: &[Migration]) -> Result<(), Failure> {
    let records = migration_records::read(command)?;
    let schema_of_module =
        |module: &str| records.iter().filter(|record| record.module == module).map(|record| record.position).max();
    let may_be_own = |record: &Record| schema_of_module(&record.module) == Some(schema_of(migrations));
    match records.iter().find(|record| !is_listed(record, migrations) && may_be_own(record)) {
        Some(record) => Err(migration_records::missing_failure(&record.name)),
        None => Ok(()),
    }
}

/// Takes the next step of a backfill, if that is what a call of [`Module::apply`](crate::Module::apply) with this
/// `method` and `request` is for; otherwise `None`. (Not needed with [`module!`](macro@crate::module).)
pub fn continue_backfills(
    command: &Command<'_>,
    method: &str,
    request: &[u8],
    migrations: &[Migration],
) -> Option<Result<Vec<u8>, Failure>> {
    if method != ON_ALARM || !has_backfills(migrations) {
        return None;
    }
    let records = match records_of_active_module(command, migrations) {
        Ok(records) => records,
        Err(failure) => return Some(Err(failure)),
    };
    // Every alarm comes through here, so the records of another branch must not fail it.
    let ordered = in_run_order(migrations, &records, schema_of(migrations));
    let backfills = ordered.as_deref().unwrap_or(migrations).last()?.backfills?;
    Some(backfills.on_alarm(command, request)?.map(|()| Vec::new()))
}

/// Refuses migrations or backfills that could not be told apart.
fn check_names(migrations: &[Migration]) -> Result<(), Failure> {
    for (place, migration) in migrations.iter().enumerate() {
        let mut earlier_names = migrations.iter().take(place).filter_map(|earlier| earlier.name);
        let mistake = match migration.name {
            Some("") => format!("migration {} has an empty name", place + 1),
            Some(name) if earlier_names.any(|earlier| earlier == name) => {
                format!("two migrations have the name {name}")
            }
            None if earlier_names.next().is_some() => {
                format!("migration {} needs a name, because an earlier one has a name", place + 1)
            }
            _ => continue,
        };
        return Err(Failure::failed_precondition(mistake));
    }
    let names = || migrations.iter().filter_map(|migration| migration.backfills.as_ref()).flat_map(Backfills::names);
    match names().enumerate().find(|(position, name)| names().take(*position).any(|earlier| earlier == *name)) {
        Some((_, name)) => Err(Failure::failed_precondition(format!("two backfills have the name {name}"))),
        None => Ok(()),
    }
}

/// Migrates the tables of the module `name` from schema version `from_schema`, or from an empty
/// store, to the newest version.
///
/// # Errors
///
/// FAILED_PRECONDITION for a schema version that `migrations` cannot start from; otherwise the
/// error of a statement or of the code.
pub fn migrate(
    name: &str,
    command: &Command<'_>,
    from_schema: Option<u32>,
    migrations: &[Migration],
) -> Result<(), Failure> {
    let newest = schema_of(migrations);
    let applied_count = match from_schema {
        None => 0,
        Some(from) if (1..newest).contains(&from) => from,
        Some(from) => {
            let supported = match newest {
                0 | 1 => "it begins on an empty store".to_owned(),
                _ => format!("it begins on an empty store, or migrates a store of schema 1 to {}", newest - 1),
            };
            return Err(Failure::failed_precondition(format!(
                "the {name} module has schema {newest} and cannot take over a store of schema {from}: {supported}"
            )));
        }
    };
    check_names(migrations)?;
    let mut records = Vec::new();
    if has_names(migrations) {
        migration_records::create_table(command)?;
        records = migration_records::read(command)?;
        records.retain(|record| record.module == name);
    }
    let migrations = in_run_order(migrations, &records, applied_count)?;
    let record = |position: u32, migration: &Migration| match migration.name {
        Some(own_name) => migration_records::add(command, name, position, own_name),
        None => Ok(()),
    };
    // A migration may have got its name after it ran.
    for (position, migration) in (1..=applied_count).zip(&migrations) {
        if records.iter().all(|known| known.position != position) {
            record(position, migration)?;
        }
    }
    let mut earlier = migrations.iter().take(applied_count as usize).next_back();
    for (position, migration) in (1..=newest).zip(&migrations).skip(applied_count as usize) {
        // A migration may rely on the data that the previous migration's backfills write, so finish these first.
        if let Some(backfills) = earlier.replace(migration).and_then(|earlier| earlier.backfills) {
            (backfills.finish)(&backfills, command)?;
        }
        record(position, migration)?;
        for statement in migration.up {
            command.execute(statement, params![])?;
        }
        if let Some(then) = migration.then {
            then(command)?;
        }
        if let Some(backfills) = migration.backfills {
            (backfills.start)(&backfills, command)?;
        }
    }
    Ok(())
}

/// Migrates the tables from the newest schema version back to `to_schema`, in the reverse of the order in
/// which the migrations have run.
/// For the field `downgrade` of [`module!`](macro@crate::module).
///
/// # Errors
///
/// FAILED_PRECONDITION for a schema version that is not an earlier one, if the machine has run a named
/// migration that is not listed, and if a migration has no [`down`](Migration::down); otherwise the error of a statement.
pub fn downgrade(command: &Command<'_>, to_schema: u32, migrations: &[Migration]) -> Result<(), Failure> {
    let newest = schema_of(migrations);
    if !(1..newest).contains(&to_schema) {
        return Err(Failure::failed_precondition(format!(
            "a downgrade goes from schema {newest} to an earlier one, not to schema {to_schema}"
        )));
    }
    let records = records_of_active_module(command, migrations)?;
    if records.is_empty() && has_names(migrations) && command.module_name().is_none() {
        check_no_other_branch(command, migrations)?;
    }
    let migrations = in_run_order(migrations, &records, newest)?;
    for (earlier, migration) in migrations.iter().enumerate().skip(to_schema as usize).rev() {
        let Some(down) = migration.down else {
            return Err(Failure::failed_precondition(format!(
                "there is no downgrade from schema {} to schema {earlier}",
                earlier + 1
            )));
        };
        for statement in down {
            command.execute(statement, params![])?;
        }
        if let Some(backfills) = migration.backfills {
            (backfills.abandon)(&backfills, command)?;
        }
    }
    if let Some(record) = records.first() {
        migration_records::remove_after(command, &record.module, to_schema)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Context, FailureCode, MemoryStore, Store};

    const MIGRATIONS: &[Migration] = &[
        Migration::new(&["CREATE TABLE t (a INTEGER)"]),
        Migration::new(&["ALTER TABLE t ADD COLUMN b INTEGER"])
            .then(|command| {
                command.execute("INSERT INTO t VALUES (1, ?1)", params![command.now_us()])?;
                Ok(())
            })
            .down(&["DELETE FROM t WHERE b = 5", "ALTER TABLE t DROP COLUMN b"]),
        Migration::new(&["CREATE TABLE u (c INTEGER)"]).down(&["DROP TABLE u"]),
    ];

    /// The name of each table, and the number of its columns.
    fn tables(store: &MemoryStore) -> Vec<(String, usize)> {
        let store: &dyn Store = store;
        let tables: Vec<(String, String)> =
            store.all("SELECT name, sql FROM sqlite_schema ORDER BY name", &[]).unwrap();
        tables.into_iter().map(|(name, sql)| (name, sql.split(',').count())).collect()
    }

    #[test]
    fn migrations_run_once_in_both_directions() {
        let store = MemoryStore::open().unwrap();
        let context = Context { index: 1, time_us: 5, entropy: (0, 0), caller: None };
        let command = Command::new(&store, &context);
        migrate("m", &command, None, &MIGRATIONS[..1]).unwrap();
        assert_eq!(tables(&store), [("t".into(), 1)]);
        migrate("m", &command, Some(1), MIGRATIONS).unwrap();
        assert_eq!(tables(&store), [("t".into(), 2), ("u".into(), 1)]);
        assert_eq!(command.query_as::<(i64, i64)>("SELECT a, b FROM t", params![]).unwrap(), [(1, 5)]);

        downgrade(&command, 2, MIGRATIONS).unwrap();
        assert_eq!(tables(&store), [("t".into(), 2)]);
        downgrade(&command, 1, &MIGRATIONS[..2]).unwrap();
        assert_eq!(tables(&store), [("t".into(), 1)]);
        assert_eq!(command.query_one::<(u64,)>("SELECT count(*) FROM t", params![]).unwrap(), (0,));
    }

    #[test]
    fn unknown_schema_versions_are_refused() {
        let store = MemoryStore::open().unwrap();
        let context = Context { index: 1, time_us: 5, entropy: (0, 0), caller: None };
        let command = Command::new(&store, &context);
        for from in [0, 3, 4, u32::MAX] {
            let failure = migrate("m", &command, Some(from), MIGRATIONS).unwrap_err();
            assert_eq!(failure.code, FailureCode::FailedPrecondition);
            assert!(failure.message.contains(&format!("schema {from}:")), "{}", failure.message);
            assert!(failure.message.ends_with("a store of schema 1 to 2"), "{}", failure.message);
        }
        for to in [0, 3, 4, u32::MAX] {
            let failure = downgrade(&command, to, MIGRATIONS).unwrap_err();
            assert_eq!(failure.code, FailureCode::FailedPrecondition);
        }
        const ONE_WAY: &[Migration] = &[Migration::new(&[]), Migration::new(&[]), Migration::new(&[]).down(&[])];
        downgrade(&command, 2, ONE_WAY).unwrap();
        let failure = downgrade(&command, 1, ONE_WAY).unwrap_err();
        assert_eq!(failure.message, "there is no downgrade from schema 2 to schema 1");
    }
}
