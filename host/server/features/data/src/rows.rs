//! Changes of rows that need no module: an operator's statement, and the batches of imports. Owns their checks, and what
//! the audit log records.

use std::time::Instant;

use prost::Message as _;
use telegraft_directory::{ClusterFeature, Permission};
use telegraft_machine::SQL_BYTES_MAX;
use telegraft_ports::{Digest, cut};
use telegraft_proto::{
    internal::{Command, MoveMark, RunSql, command::Body},
    v1::{
        BadRow, ChangeRows, ChangedRows, GetImport, ImportProgress, ImportRows, ImportedRows, SqlValues, TableColumn,
        TriedRows,
    },
};
use telegraft_server_base::refusal::{Cause, INDEX_KEY, ROW_KEY, Refusal};
use telegraft_server_cluster::{
    machines::{calls::check_session, named::Named},
    modules::descriptors::MESSAGE_BYTES_MAX,
    requester::Requester,
};
use telegraft_server_replica::routing::reads::read_blocking;
use tonic::Code;

use crate::insertion::Insertion;

/// Maximum length of an import's id, and of the part of its source that is recorded, in bytes.
const ID_BYTES_MAX: usize = 256;
/// Maximum size of a client's notes in a mark, and of a table's name, in bytes.
const STATE_BYTES_MAX: usize = 1 << 10;
/// Maximum length of a statement that the audit log has whole, in bytes, and the length of a longer one's beginning.
const AUDITED_BYTES: (usize, usize) = (256, 200);
/// Room for the machine's name, which a host may add to a request twice, in bytes.
const NAMES_BYTES: usize = 1 << 10;

/// Runs a statement through the log.
pub async fn change(machine: &Named, by: &Requester<'_>, asked: ChangeRows) -> Result<ChangedRows, Refusal> {
    let ChangeRows { machine: name, sql, client_id, request_id, expires_index, origin } = asked;
    check_length(&sql)?;
    check_session(&client_id, request_id)?;
    machine.check_origin(&name, &origin, by.deadline()).await?;
    check_possible(machine, by).await?;
    let detail = audited(&sql);
    let caller = by.who.calling(by.host, Permission::Repair, &name)?;
    let body = Some(Body::RunSql(RunSql { sql, rows: 1, ..RunSql::default() }));
    let command = Command { client_id, request_id, expires_index, caller, body, ..Command::default() };
    let ran = by.always_audited("sql.write", &name, &detail, submit(machine, command, by.deadline())).await?;
    Ok(ChangedRows { changed: ran.changed, index: ran.index })
}

/// Runs a statement on a copy of a state that has all acknowledged writes.
pub async fn try_change(machine: &Named, by: &Requester<'_>, asked: ChangeRows) -> Result<TriedRows, Refusal> {
    check_length(&asked.sql)?;
    machine.check_origin(&asked.machine, &asked.origin, by.deadline()).await?;
    machine.check_not_halted()?;
    machine.until_current(by.deadline()).await?;
    machine.group.refresh().await;
    let mut tried = machine.trials.change(asked.sql).await?.map_err(Refusal::rejected)?;
    machine.check_name()?;
    // Dry runs are not audited, and could read any row.
    if !by.who.may(by.host, Permission::Sql, &asked.machine) {
        tried.tables.iter_mut().for_each(|table| table.rows.clear());
    }
    Ok(tried)
}

/// Describes the table of an import, and its mark.
pub async fn progress(machine: &Named, by: &Requester<'_>, asked: GetImport) -> Result<ImportProgress, Refusal> {
    check_possible(machine, by).await?;
    machine.until_current(by.deadline()).await?;
    machine.group.refresh().await;
    let _turn = by.host.ports.bounds.begin_inspection().await?;
    let found = read_blocking(|| machine.reader.import_progress(&asked.table, &asked.id))?;
    machine.check_name()?;
    let progress = found.ok_or_else(|| {
        let table = cut(&asked.table, ID_BYTES_MAX);
        let message = format!("the machine has no table {table:?}: `telegraft sql --schema` lists its tables");
        Refusal::new(Cause::NoSuchTarget, message)
    })?;
    let request_bytes_max = by.host.settings.requests.payload_bytes_max.min((MESSAGE_BYTES_MAX - NAMES_BYTES) as u64);
    let orphans =
        if asked.with_orphans { read_blocking(|| machine.reader.orphans(&progress.table))? } else { Vec::new() };
    Ok(ImportProgress { request_bytes_max, origin: machine.origin.clone(), takes_gaps: true, orphans, ..progress })
}

/// Adds a batch of rows through the log.
pub async fn import(machine: &Named, by: &Requester<'_>, mut asked: ImportRows) -> Result<ImportedRows, Refusal> {
    let rows = check_batch(&asked)?;
    machine.check_origin(&asked.machine, &asked.origin, by.deadline()).await?;
    let has_gaps = !asked.missing.is_empty() || !asked.defaults.is_empty();
    let table = if has_gaps { columns_of(machine, by, &asked.table).await? } else { Vec::new() };
    let Insertion { sql, values } = Insertion::of(&mut asked, &table)?;
    check_length(&sql)?;
    let ImportRows { machine: name, table, id, from, to, columns, source, allow_orphans, .. } = asked;
    if allow_orphans {
        by.require_feature(ClusterFeature::OrphanRows, "imports of rows with --allow-orphans").await?;
    }
    let values = SqlValues { values }.encode_to_vec();
    let bytes_max = by.host.settings.requests.payload_bytes_max;
    if values.len() as u64 > bytes_max {
        return Err(Refusal::bad_call(format!(
            "the batch has {} bytes, and this host accepts {bytes_max} (requests.payload_bytes_max)",
            values.len()
        )));
    }
    check_possible(machine, by).await?;
    let to = to.unwrap_or_default();
    let source = cut(&source, ID_BYTES_MAX).to_owned();
    let detail = format!("into {table} from {source}");
    let mark = MoveMark { table: table.to_ascii_lowercase(), id, from, to: to.position, state: to.state, source };
    let body = Some(Body::RunSql(RunSql {
        sql,
        rows,
        values: values.into(),
        mark: Some(mark),
        allows_orphans: allow_orphans,
    }));
    let command = Command { caller: by.who.calling(by.host, Permission::Repair, &name)?, body, ..Command::default() };
    let batch = submit(machine, command, by.deadline());
    // Every other batch needs a mark that such a one has left.
    let ran = if from == 0 { by.always_audited("rows.import", &name, &detail, batch).await } else { batch.await };
    ran.or_else(|refusal| {
        let number = |key: &str| refusal.metadata.get(key).and_then(|number| number.parse().ok());
        let (Some(row), index) = (number(ROW_KEY), number(INDEX_KEY).unwrap_or_default()) else { return Err(refusal) };
        let bad_row = BadRow { row, columns: named_in(&refusal.message, &table, columns), message: refusal.message };
        Ok(ImportedRows { bad_row: Some(bad_row), index, ..ImportedRows::default() })
    })
}

/// The columns of a table, in a state that has all acknowledged writes; none if there is no such table.
async fn columns_of(machine: &Named, by: &Requester<'_>, table: &str) -> Result<Vec<TableColumn>, Refusal> {
    check_possible(machine, by).await?;
    machine.until_current(by.deadline()).await?;
    let _turn = by.host.ports.bounds.begin_inspection().await?;
    Ok(read_blocking(|| machine.reader.import_progress(table, ""))?.unwrap_or_default().columns)
}

async fn check_possible(machine: &Named, by: &Requester<'_>) -> Result<(), Refusal> {
    machine.check_not_halted()?;
    by.require_feature(ClusterFeature::DataRepair, "`sql --write` and imports of rows").await
}

async fn submit(machine: &Named, command: Command, deadline: Instant) -> Result<ImportedRows, Refusal> {
    let (index, reply) = machine.submit(command, deadline).await?;
    let ran = ImportedRows::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
    Ok(ImportedRows { index, ..ran })
}

fn check_length(sql: &str) -> Result<(), Refusal> {
    if i32::try_from(sql.len()).is_ok_and(|bytes| bytes <= SQL_BYTES_MAX) {
        return Ok(());
    }
    let message = format!("the statement has {} bytes: at most {SQL_BYTES_MAX}", sql.len());
    Err(Refusal::new(Cause::Rejected(Code::InvalidArgument), message))
}

/// Returns the number of the batch's rows.
fn check_batch(asked: &ImportRows) -> Result<u64, Refusal> {
    let Some(to) = &asked.to else { return Err(Refusal::bad_call("`to` is missing")) };
    let mistake = if !(1..=ID_BYTES_MAX).contains(&asked.id.len()) {
        format!("`id` must have 1 to {ID_BYTES_MAX} bytes")
    } else if to.state.len().max(asked.table.len()) > STATE_BYTES_MAX {
        format!("`table` and `to.state` have at most {STATE_BYTES_MAX} bytes")
    } else if !asked.values.len().is_multiple_of(asked.columns.len()) {
        "`values` must have a value for every column of every row".to_owned()
    } else if !asked.values.is_empty() && to.position <= asked.from {
        "a batch with rows must raise the position, or a repetition would add them again".to_owned()
    } else {
        return Ok(asked.values.len().checked_div(asked.columns.len()).unwrap_or_default() as u64);
    };
    Err(Refusal::bad_call(mistake))
}

/// The columns that a message of SQLite names: as `table.column`, or in the expression of a CHECK constraint. SQLite has them
/// only in its text.
fn named_in(message: &str, table: &str, mut columns: Vec<String>) -> Vec<String> {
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
fn audited(sql: &str) -> String {
    let text = sql.trim();
    let (whole_max, beginning) = AUDITED_BYTES;
    if text.len() <= whole_max {
        return text.to_owned();
    }
    let digest = Digest::of(text.as_bytes()).to_string();
    format!("{}… ({} bytes, SHA-256 {})", cut(text, beginning), text.len(), cut(&digest, 16))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_columns_of_a_bad_row_are_those_that_sqlite_names() {
        let named = |message| named_in(message, "T", ["a", "ab", "Check", "b c"].map(str::to_owned).into());
        assert_eq!(named("NOT NULL constraint failed: t.ab"), ["ab"]);
        assert_eq!(named("UNIQUE constraint failed: t.a, t.b c"), ["a", "b c"]);
        assert_eq!(named("cannot store TEXT value in INTEGER column t.check"), ["Check"]);
        assert_eq!(named("CHECK constraint failed: length(ab) > 3"), ["ab"]);
        assert!(named("NOT NULL constraint failed: at.a").is_empty());
    }

    #[test]
    fn a_long_statement_fits_into_the_audit_log_with_its_length() {
        let detail = audited(&"é".repeat(100_000));
        assert!(detail.len() <= AUDITED_BYTES.0 && detail.contains("200000 bytes"), "{detail}");
    }
}
