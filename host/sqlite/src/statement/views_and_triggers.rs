//! Refuses views and triggers with forbidden content when they are created. SQLite compiles them only when they are
//! used, so a statement that uses them is compiled here, but not run.

use rusqlite::Connection;

use super::{context::StatementContext, prepare::PreparedStatement};
use crate::{
    connection::SchemaSize,
    cost::compiling::names,
    errors::{SqlEnd, fault, is_guest_error},
    functions::unusable_name_in,
    names::quote,
    policy::CreatedObject,
    value::StoreError,
};

/// Checks the view or trigger that the last statement, `definition`, has created, if any. Drops it if the policy denies
/// it, or if it names a function or a collation that cannot be used. Other errors are allowed, as in SQLite: a view may
/// name a table that is created later. `before` is the earlier size of the schema.
pub(super) fn check(context: &mut StatementContext<'_>, before: SchemaSize, definition: &str) -> Result<(), SqlEnd> {
    let Some(created) = context.policy.created() else { return Ok(()) };
    if context.schema_size()?.bytes == before.bytes {
        // The object exists already, and the statement has IF NOT EXISTS.
        return Ok(());
    }
    let is_refused = |error: &StoreError| match error {
        StoreError::Denied(_) => true,
        // The mistake may be that of another trigger or view, which the schema has already.
        StoreError::Invalid(message) => unusable_name_in(message).is_some_and(|name| names(definition).contains(&name)),
        _ => false,
    };
    let uses = context.policy.as_host(|| using_statements(context.conn, &created));
    for sql in uses.map_err(|e| SqlEnd::Ended(fault("cannot read the columns of a table", e).into()))? {
        match PreparedStatement::new(context, &sql).map(drop) {
            Err(SqlEnd::Guest(error)) if is_refused(&error) => {
                drop_created(context, &created, before)?;
                return Err(SqlEnd::Guest(error));
            }
            Err(SqlEnd::Ended(ended)) => return Err(SqlEnd::Ended(ended)),
            Ok(()) | Err(SqlEnd::Guest(_)) => (),
        }
    }
    Ok(())
}

/// Statements that use the view or trigger, so that SQLite compiles it.
fn using_statements(conn: &Connection, created: &CreatedObject) -> rusqlite::Result<Vec<String>> {
    let table = match created {
        CreatedObject::View { name } => return Ok(vec![format!("SELECT 1 FROM {}", quote(name))]),
        CreatedObject::Trigger { table, .. } => table,
    };
    let mut statement = conn.prepare("SELECT name FROM pragma_table_xinfo(?1) WHERE hidden = 0 -- _telegraft_")?;
    let columns = statement.query_map([table], |row| Ok(format!("{} = NULL", quote(&row.get::<_, String>(0)?))));
    let columns: Vec<String> = match columns?.collect() {
        // The trigger is on a view that cannot be used yet.
        Err(error) if error.sqlite_error_code().is_some_and(is_guest_error) => Vec::new(),
        columns => columns?,
    };
    let table = quote(table);
    let mut uses = vec![format!("DELETE FROM {table}"), format!("INSERT INTO {table} DEFAULT VALUES")];
    if !columns.is_empty() {
        uses.push(format!("UPDATE {table} SET {}", columns.join(", ")));
    }
    Ok(uses)
}

/// Drops a view or trigger that a guest's statement has just created, but that is refused. Charges the cost of reading
/// a schema of the size `before`, and forgets the cached schema.
fn drop_created(context: &mut StatementContext<'_>, created: &CreatedObject, before: SchemaSize) -> Result<(), SqlEnd> {
    let sql = match created {
        CreatedObject::View { name } => format!("DROP VIEW {} -- _telegraft_", quote(name)),
        CreatedObject::Trigger { name, .. } => format!("DROP TRIGGER {} -- _telegraft_", quote(name)),
    };
    let dropped = context.policy.as_host(|| context.conn.execute_batch(sql.as_str()));
    dropped.map_err(|e| SqlEnd::Ended(fault("cannot drop a refused view or trigger", e).into()))?;
    context.charge(before.reading_cost());
    context.forget_schema();
    Ok(())
}
