//! The table `telegraft_migrations`, in which a machine records the names of the migrations that it has run, and in
//! which order. The libraries for the other languages use the same, and hosts recognize its statements.

use crate::{Command, Failure, StoreError, Value, params};

const CREATE: &str = "CREATE TABLE IF NOT EXISTS telegraft_migrations (module TEXT NOT NULL, position INTEGER NOT NULL, \
                      name TEXT NOT NULL, PRIMARY KEY (module, position)) WITHOUT ROWID";

/// A named migration that has run.
pub(crate) struct Record {
    pub module: String,
    /// The schema version to which it has led.
    pub position: u32,
    pub name: String,
}

/// The records of all modules.
pub(crate) fn read(command: &Command<'_>) -> Result<Vec<Record>, Failure> {
    let values = match command.query_rows("SELECT module, position, name FROM telegraft_migrations", params![]) {
        // The first named migration creates the table.
        Err(StoreError::Invalid(_)) => return Ok(Vec::new()),
        rows => rows?.values,
    };
    let mut values = values.into_iter();
    let mut records = Vec::new();
    while let Some(Value::Text(module)) = values.next() {
        records.push(Record { module, position: crate::column(2, &mut values)?, name: crate::column(3, &mut values)? });
    }
    Ok(records)
}

pub(crate) fn create_table(command: &Command<'_>) -> Result<(), Failure> {
    command.execute(CREATE, params![])?;
    Ok(())
}

pub(crate) fn add(command: &Command<'_>, module: &str, position: u32, name: &str) -> Result<(), Failure> {
    command.execute("REPLACE INTO telegraft_migrations VALUES (?1, ?2, ?3)", params![module, position, name])?;
    Ok(())
}

/// Removes the records of a module's migrations after the schema version `schema`.
pub(crate) fn remove_after(command: &Command<'_>, module: &str, schema: u32) -> Result<(), Failure> {
    command.execute("DELETE FROM telegraft_migrations WHERE module = ?1 AND position > ?2", params![module, schema])?;
    Ok(())
}

/// The failure of a module that lacks the recorded migration `name`.
pub(crate) fn missing_failure(name: &str) -> Failure {
    Failure::failed_precondition(format!(
        "the migration {name} has run, and this version does not have it: merge the branch that has it, or restore its name"
    ))
}

/// The positions in a module's list of migrations, in the order in which this machine runs them: first the
/// `applied_count` that have run, and then the others. `names` are those of the list, and `records` the module's own.
/// A migration without a record has run at its place in the list.
pub(crate) fn run_order(names: &[Option<&str>], records: &[Record], applied_count: u32) -> Result<Vec<usize>, Failure> {
    let mut order = Vec::new();
    for (place, position) in (1..=applied_count).enumerate() {
        let Some(Record { name, .. }) = records.iter().find(|record| record.position == position) else {
            order.push(place);
            continue;
        };
        let Some(listed) = names.iter().position(|listed| *listed == Some(name.as_str())) else {
            return Err(missing_failure(name));
        };
        if names.get(place) == Some(&None) {
            return Err(Failure::failed_precondition(format!(
                "migration {position} has no name, and {name} has run in its place: give it a name"
            )));
        }
        if order.contains(&listed) {
            return Err(Failure::failed_precondition(format!(
                "the migration {name} stands before one that has run without a name: move it back"
            )));
        }
        order.push(listed);
    }
    for place in 0..names.len() {
        if !order.contains(&place) {
            order.push(place);
        }
    }
    Ok(order)
}
