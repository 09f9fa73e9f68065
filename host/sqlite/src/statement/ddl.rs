//! Checks DDL statements, measures by how much they make the data larger, and lets them begin again.

use telegraft_ports::Cause;

use super::{context::StatementContext, prepare::StatementKind};
use crate::{
    connection::UnspentSteps,
    cost::{compiling::ViewOrTrigger, keys::KEY_BYTES_MAX, pages},
    effects::{DigestSavepoint, TableSize, table_size},
    errors::{SqlEnd, end_call, fault},
    policy,
    rules::SqlRules,
    stamp::RandomStream,
    table_events::TableOperation,
};

/// Maximum bytes of memory for renaming a column. SQLite allocates space for as many new names as the longest
/// definition could contain.
const RENAMING_BYTES_MAX: usize = 64 << 20;

/// How often ALTER TABLE compiles each view and trigger: before the change, for the change, and after it.
const ALTERATION_PASSES: u64 = 3;

/// More bytes than SQLite writes around a name or a definition that it searches or replaces.
pub(super) const QUOTED_BYTES: usize = 512;

/// The state of a call before DDL, to which it returns if that DDL meets a value that is longer than its reach.
///
/// A migration may need most of its steps for one statement, so the run that was undone costs nothing. That happens
/// only a few times in a call, because all later DDL of the call begins with the longer reach. CREATE INDEX passes on no
/// reach beyond that of a key, so that one index on long documents does not make a whole migration expensive. Its last
/// run still costs about as much as its undone ones together.
pub(super) struct DdlStart {
    unspent: UnspentSteps,
    digest: DigestSavepoint,
    random: RandomStream,
}

impl DdlStart {
    /// `unspent` are the call's steps from before the statement was compiled.
    pub(super) fn capture(context: &StatementContext<'_>, unspent: UnspentSteps) -> DdlStart {
        let digest = context.policy.effects().digest_savepoint();
        DdlStart { unspent, digest, random: context.policy.call.entry.random_stream() }
    }

    pub(super) fn begin_again(self, context: &mut StatementContext<'_>, kind: StatementKind, reach: i32) {
        context.call.restore_steps(self.unspent);
        let later_reach = if kind.makes_index { reach.min(KEY_BYTES_MAX) } else { reach };
        context.call.ddl_reach = context.call.ddl_reach.max(later_reach);
        context.policy.effects().restore_digest(self.digest);
        context.policy.call.entry.restore_random_stream(self.random);
    }
}

/// The tables that a statement creates, drops or alters, measured before it runs.
pub(super) struct DdlTableSizes {
    /// The tables' names, and whether each is dropped.
    tables: Vec<(String, bool)>,
    before: Vec<TableSize>,
    /// For the journal of a trial.
    operation: Option<TableOperation>,
}

impl DdlTableSizes {
    /// Measures the tables of the last compiled statement. Also records that the open transaction changes the schema.
    pub(super) fn measure(context: &mut StatementContext<'_>, sql: &str) -> Result<DdlTableSizes, SqlEnd> {
        context.transaction.schema_changed = true;
        let tables = context.policy.ddl_tables();
        let before = sizes(context, &tables)?;
        let altered = if context.transaction.ignores_pages { context.policy.altered_table() } else { None };
        let ticks =
            altered.map_or(Ok(0), |table| context.policy.as_host(|| pages::quick_check_ticks(context.conn, &table)));
        let ticks = ticks.map_err(|e| SqlEnd::Ended(fault("cannot count the pages of a table", e).into()))?;
        context.policy.expect_page_ticks(ticks);
        context.policy.effects().begin_ddl(tables.iter().map(|(table, _)| table.clone()));
        let operation = TableOperation::of_statement(context.policy, context.conn, sql).map_err(columns_fault)?;
        Ok(DdlTableSizes { tables, before, operation })
    }

    /// Counts by how much the statement has made the tables larger.
    pub(super) fn account(self, context: &mut StatementContext<'_>) -> Result<(), SqlEnd> {
        let DdlTableSizes { tables, before, operation } = self;
        if let Some(operation) = operation {
            operation.record(context.policy, context.conn).map_err(columns_fault)?;
        }
        let after = sizes(context, &tables)?;
        let mut grown = 0_i64;
        for ((table, dropped), (before, after)) in tables.iter().zip(before.iter().zip(&after)) {
            grown = grown.saturating_add(match (before.bytes, after.bytes) {
                // The table was renamed, so its size is unchanged.
                (Some(_), None) if !dropped => 0,
                (before, after) => after.unwrap_or(0).saturating_sub(before.unwrap_or(0)),
            });
            // The pre-update hook does not see the rows of CREATE TABLE … AS SELECT.
            context.policy.effects().record_offset(table, after.offset);
        }
        context.policy.effects().record_ddl(grown);
        let random = policy::tables_with_random_names(context.policy, context.conn, &tables);
        if random.map_err(columns_fault)? {
            return Err(end_call(Cause::RandomNames));
        }
        Ok(())
    }
}

fn columns_fault(error: rusqlite::Error) -> SqlEnd {
    SqlEnd::Ended(fault("cannot read the columns of a table", error).into())
}

/// The size of each table. Reads every row, and charges for it.
fn sizes(context: &mut StatementContext<'_>, tables: &[(String, bool)]) -> Result<Vec<TableSize>, SqlEnd> {
    let mut sizes = Vec::with_capacity(tables.len());
    for (table, _) in tables {
        let size = context.policy.as_host(|| table_size(context.conn, table, context.steps_left()));
        let size = size.map_err(|e| SqlEnd::Ended(fault("cannot measure a table", e).into()))?;
        context.charge(size.steps);
        context.check_steps()?;
        sizes.push(size);
    }
    Ok(sizes)
}

/// Maximum length of the SQL with which SQLite searches the index that this statement creates, in bytes. It has the
/// index' name, in which all quotes may be doubled.
pub(super) fn index_lookup_bytes(sql: &str) -> usize {
    2 * sql.len() + QUOTED_BYTES
}

/// Why CREATE INDEX cannot run; `None` if it can. SQLite reports that it is out of memory if its
/// [search for the index](index_lookup_bytes) exceeds the reach.
pub(super) fn refuse_index(rules: SqlRules, definition_bytes: usize, sql: &str) -> Option<String> {
    let fits = |bytes: usize| usize::try_from(KEY_BYTES_MAX).is_ok_and(|max| bytes <= max);
    if rules.indexes_only_short_values && !fits(definition_bytes) {
        return Some(format!(
            "no index can be made while the schema has a definition of {definition_bytes} bytes: at most {KEY_BYTES_MAX}"
        ));
    }
    (!fits(index_lookup_bytes(sql))).then(|| {
        let max = (usize::try_from(KEY_BYTES_MAX).unwrap_or_default() - QUOTED_BYTES) / 2;
        format!("the text of CREATE INDEX has {} bytes: at most {max}", sql.len())
    })
}

/// Why ALTER TABLE cannot run; `None` if it can. SQLite compiles all views and triggers for it, without counting steps,
/// so this charges for them.
pub(super) fn refuse_alteration(
    context: &mut StatementContext<'_>,
    definition_bytes: usize,
    sql: &str,
) -> Result<Option<String>, SqlEnd> {
    if definition_bytes.saturating_mul(sql.len()) > RENAMING_BYTES_MAX {
        return Ok(Some(format!(
            "the statement has {} bytes and the schema a definition of {definition_bytes}: too much memory for ALTER TABLE",
            sql.len()
        )));
    }
    let mut steps = 0_u64;
    for ViewOrTrigger { kind, name, steps: compiling } in context.definitions()?.views_and_triggers() {
        let Some(compiling) = compiling else {
            let why = format!("the {kind} {name} is too complex for ALTER TABLE, which compiles all of them");
            return Ok(Some(why));
        };
        steps = steps.saturating_add(compiling.saturating_mul(ALTERATION_PASSES));
    }
    context.charge_compiling(steps);
    Ok(None)
}
