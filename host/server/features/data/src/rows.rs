//! Changes of rows that need no module: an operator's statement, and the batches of imports. This file checks them, and
//! decides what the audit log records.

use std::time::Instant;

use prost::Message as _;
use telegraft_directory::{ClusterFeature, Permission};
use telegraft_machine::{SQL_BYTES_MAX, row_violation};
use telegraft_ports::{Digest, truncate_text};
use telegraft_proto::{
    internal::{Command, MoveMark, RunSql, command::Body},
    v1::{
        BadRow, ChangeRows, ChangedRows, GetImport, ImportProgress, ImportRows, ImportedRows, SqlValues, TableColumn,
        TriedRows,
    },
};
use telegraft_server_base::refusal::{Cause, INDEX_KEY, ROW_KEY, Refusal, TABLE_MISSING_KEY};
use telegraft_server_cluster::{
    machines::{calls::check_session, resolved::ResolvedMachine},
    modules::descriptors::MESSAGE_BYTES_MAX,
    requester::Requester,
};
use telegraft_server_replica::routing::reads::read_blocking;
use tonic::Code;

use crate::{insertion::Insertion, select::with_table_missing};

/// Maximum length of an import's id, and of the part of its source that is recorded, in bytes.
const ID_BYTES_MAX: usize = 256;
/// Maximum size of a client's notes in a mark, and of a table's name, in bytes.
const STATE_BYTES_MAX: usize = 1 << 10;
/// Maximum length of a statement that the audit log has whole, in bytes.
const AUDITED_WHOLE_BYTES_MAX: usize = 256;
/// How many bytes the audit log has of the beginning of a longer statement.
const AUDITED_PREFIX_BYTES: usize = 200;
/// Room for the machine's name, which a host may add to a request twice, in bytes.
const NAMES_BYTES: usize = 1 << 10;

/// Runs a statement through the log.
pub async fn change(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: ChangeRows,
) -> Result<ChangedRows, Refusal> {
    let ChangeRows { machine: name, sql, client_id, request_id, expires_index, origin } = request;
    check_length(&sql)?;
    check_session(&client_id, request_id)?;
    machine.check_origin(&name, &origin, requester.deadline()).await?;
    check_repair_possible(machine, requester).await?;
    // An older host would refuse such a statement, and its replica would then differ.
    if sql.to_ascii_lowercase().contains("_telegraft_files") {
        requester.require_feature(ClusterFeature::FileList, "changes that name `_telegraft_files`").await?;
    }
    let detail = audit_text(&sql);
    let caller = requester.who.authorize_call(requester.host, Permission::Repair, &name)?;
    let body = Some(Body::RunSql(RunSql { sql, rows: 1, ..RunSql::default() }));
    let command = Command { client_id, request_id, expires_index, caller, body, ..Command::default() };
    let write = submit(machine, machine.guard_against_late_retries(command), requester.deadline());
    let result = requester.always_audited("sql.write", &name, &detail, write).await.map_err(with_table_missing)?;
    Ok(ChangedRows { changed: result.changed, index: result.index })
}

/// Runs a statement on a copy of a state that has all acknowledged writes.
pub async fn try_change(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: ChangeRows,
) -> Result<TriedRows, Refusal> {
    check_length(&request.sql)?;
    machine.check_origin(&request.machine, &request.origin, requester.deadline()).await?;
    machine.check_not_halted()?;
    machine.until_current(requester.deadline()).await?;
    machine.group.refresh().await;
    let mut tried =
        machine.trials.try_statement(request.sql).await?.map_err(Refusal::rejected).map_err(with_table_missing)?;
    machine.check_name()?;
    // Dry runs are not audited, and could read any row.
    if !requester.who.may(requester.host, Permission::Sql, &request.machine) {
        tried.tables.iter_mut().for_each(|table| table.rows.clear());
    }
    Ok(tried)
}

/// Describes the table of an import, and its mark.
pub async fn progress(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: GetImport,
) -> Result<ImportProgress, Refusal> {
    check_repair_possible(machine, requester).await?;
    machine.until_current(requester.deadline()).await?;
    machine.group.refresh().await;
    let _permit = requester.host.ports.bounds.begin_inspection().await?;
    let found = read_blocking(|| machine.reader.import_progress(&request.table, &request.id))?;
    machine.check_name()?;
    let progress = found.ok_or_else(|| {
        let table = truncate_text(&request.table, ID_BYTES_MAX);
        let message = format!("the machine has no table {table:?}: `telegraft sql --schema` lists its tables");
        Refusal::new(Cause::NoSuchTarget, message).with_metadata(TABLE_MISSING_KEY, true)
    })?;
    let request_bytes_max =
        requester.host.live_settings().requests.payload_bytes_max.min((MESSAGE_BYTES_MAX - NAMES_BYTES) as u64);
    let orphans =
        if request.with_orphans { read_blocking(|| machine.reader.orphans(&progress.table))? } else { Vec::new() };
    Ok(ImportProgress { request_bytes_max, origin: machine.origin.clone(), takes_gaps: true, orphans, ..progress })
}

/// Adds a batch of rows through the log.
pub async fn import(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    mut request: ImportRows,
) -> Result<ImportedRows, Refusal> {
    let rows = check_batch(&request)?;
    machine.check_origin(&request.machine, &request.origin, requester.deadline()).await?;
    let has_gaps = !request.missing.is_empty() || !request.defaults.is_empty();
    let table = if has_gaps { columns_of(machine, requester, &request.table).await? } else { Vec::new() };
    let Insertion { sql, values } = Insertion::from_batch(&mut request, &table)?;
    check_length(&sql)?;
    let ImportRows { machine: name, table, id, from, to, columns, source, allow_orphans, .. } = request;
    if allow_orphans {
        requester.require_feature(ClusterFeature::OrphanRows, "imports of rows with --allow-orphans").await?;
    }
    let values = SqlValues { values }.encode_to_vec();
    let bytes_max = requester.host.live_settings().requests.payload_bytes_max;
    if values.len() as u64 > bytes_max {
        return Err(Refusal::bad_call(format!(
            "the batch has {} bytes, and this host accepts {bytes_max} (requests.payload_bytes_max)",
            values.len()
        )));
    }
    check_repair_possible(machine, requester).await?;
    let to = to.unwrap_or_default();
    let source = truncate_text(&source, ID_BYTES_MAX).to_owned();
    let detail = format!("into {table} from {source}");
    let mark = MoveMark { table: table.to_ascii_lowercase(), id, from, to: to.position, state: to.state, source };
    let body = Some(Body::RunSql(RunSql {
        sql,
        rows,
        values: values.into(),
        mark: Some(mark),
        allows_orphans: allow_orphans,
    }));
    let command = Command {
        caller: requester.who.authorize_call(requester.host, Permission::Repair, &name)?,
        body,
        ..Command::default()
    };
    let batch = submit(machine, command, requester.deadline());
    // Only the first batch is audited. A later one is refused unless the first has left its mark.
    let result =
        if from == 0 { requester.always_audited("rows.import", &name, &detail, batch).await } else { batch.await };
    // A rejection that names a row is a reply, so that the client can report or skip that row.
    result.or_else(|refusal| {
        let number = |key: &str| refusal.metadata.get(key).and_then(|number| number.parse().ok());
        let (Some(row), index) = (number(ROW_KEY), number(INDEX_KEY).unwrap_or_default()) else { return Err(refusal) };
        let bad_row = BadRow {
            row,
            columns: columns_named_in(&refusal.message, &table, columns),
            violation: row_violation(&refusal.message).into(),
            message: refusal.message,
        };
        Ok(ImportedRows { bad_row: Some(bad_row), index, ..ImportedRows::default() })
    })
}

/// The columns of a table, in a state that has all acknowledged writes; none if there is no such table.
async fn columns_of(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    table: &str,
) -> Result<Vec<TableColumn>, Refusal> {
    check_repair_possible(machine, requester).await?;
    machine.until_current(requester.deadline()).await?;
    let _permit = requester.host.ports.bounds.begin_inspection().await?;
    Ok(read_blocking(|| machine.reader.import_progress(table, ""))?.unwrap_or_default().columns)
}

async fn check_repair_possible(machine: &ResolvedMachine, requester: &Requester<'_>) -> Result<(), Refusal> {
    machine.check_not_halted()?;
    requester.require_feature(ClusterFeature::DataRepair, "`sql --write` and imports of rows").await
}

async fn submit(machine: &ResolvedMachine, command: Command, deadline: Instant) -> Result<ImportedRows, Refusal> {
    let (index, reply) = machine.submit(command, deadline).await?;
    let result = ImportedRows::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
    Ok(ImportedRows { index, ..result })
}

fn check_length(sql: &str) -> Result<(), Refusal> {
    if i32::try_from(sql.len()).is_ok_and(|bytes| bytes <= SQL_BYTES_MAX) {
        return Ok(());
    }
    let message = format!("the statement has {} bytes: at most {SQL_BYTES_MAX}", sql.len());
    Err(Refusal::new(Cause::Rejected(Code::InvalidArgument), message))
}

/// Returns the number of the batch's rows.
fn check_batch(request: &ImportRows) -> Result<u64, Refusal> {
    let Some(to) = &request.to else { return Err(Refusal::bad_call("`to` is missing")) };
    let mistake = if !(1..=ID_BYTES_MAX).contains(&request.id.len()) {
        format!("`id` must have 1 to {ID_BYTES_MAX} bytes")
    } else if to.state.len().max(request.table.len()) > STATE_BYTES_MAX {
        format!("`table` and `to.state` have at most {STATE_BYTES_MAX} bytes")
    } else if !request.values.len().is_multiple_of(request.columns.len()) {
        "`values` must have a value for every column of every row".to_owned()
    } else if !request.values.is_empty() && to.position <= request.from {
        "a batch with rows must raise the position, or a repetition would add them again".to_owned()
    } else {
        return Ok(request.values.len().checked_div(request.columns.len()).unwrap_or_default() as u64);
    };
    Err(Refusal::bad_call(mistake))
}

/// The columns that a message of SQLite names: as `table.column`, or in the expression of a CHECK constraint. SQLite
/// has them only in its text.
fn columns_named_in(message: &str, table: &str, mut columns: Vec<String>) -> Vec<String> {
    let message = message.to_ascii_lowercase();
    let check = message.strip_prefix("check constraint failed:");
    let text = check.unwrap_or(&message);
    let is_in_name = |letter: char| letter.is_alphanumeric() || letter == '_';
    columns.retain(|column| {
        let name = if check.is_some() { column.clone() } else { format!("{table}.{column}") }.to_ascii_lowercase();
        text.match_indices(&name)
            .filter_map(|(at, _)| text.get(..at).zip(text.get(at + name.len()..)))
            .any(|(before, after)| !before.ends_with(is_in_name) && !after.starts_with(is_in_name))
    });
    columns
}

/// A statement for the audit log. Of a long one, that has the beginning, and a digest by which the whole is recognized.
fn audit_text(sql: &str) -> String {
    let text = sql.trim();
    if text.len() <= AUDITED_WHOLE_BYTES_MAX {
        return text.to_owned();
    }
    let digest = Digest::of(text.as_bytes()).to_string();
    format!(
        "{}… ({} bytes, SHA-256 {})",
        truncate_text(text, AUDITED_PREFIX_BYTES),
        text.len(),
        truncate_text(&digest, 16)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_columns_of_a_bad_row_are_those_that_sqlite_names() {
        let named = |message| columns_named_in(message, "T", ["a", "ab", "Check", "b c"].map(str::to_owned).into());
        assert_eq!(named("NOT NULL constraint failed: t.ab"), ["ab"]);
        assert_eq!(named("UNIQUE constraint failed: t.a, t.b c"), ["a", "b c"]);
        assert_eq!(named("cannot store TEXT value in INTEGER column t.check"), ["Check"]);
        assert_eq!(named("CHECK constraint failed: length(ab) > 3"), ["ab"]);
        assert!(named("NOT NULL constraint failed: at.a").is_empty());
    }

    #[test]
    fn a_long_statement_fits_into_the_audit_log_with_its_length() {
        let detail = audit_text(&"é".repeat(100_000));
        assert!(detail.len() <= AUDITED_WHOLE_BYTES_MAX && detail.contains("200000 bytes"), "{detail}");
    }
}
