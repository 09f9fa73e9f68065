//! SQL statements of people, which read a machine's data.

use std::time::Duration;

use telegraft_machine::{MachineReader, SelectError, SelectResult, says_table_is_missing, sql_value};
use telegraft_ports::{Cancellation, MachineFault};
use telegraft_proto::v1::{Consistency, SelectRows, SelectedRows};
use telegraft_raft::Index;
use telegraft_server_base::refusal::{Cause, Refusal, STATEMENT_DENIED, STATEMENT_INVALID, TABLE_MISSING_KEY};
use telegraft_server_cluster::machines::resolved::ResolvedMachine;
use tokio::sync::Mutex;

/// Held by a statement, so that several of them never take all threads for reads.
static STATEMENT_SLOT: Mutex<()> = Mutex::const_new(());

/// The index of the state that was read, and the reply.
type Answer = (Index, Result<SelectedRows, SelectError>);

/// Runs a statement on one of the threads for reads, when no other one runs, or on an older state.
pub async fn select(
    machine: ResolvedMachine,
    request: SelectRows,
    timeout: Option<Duration>,
) -> Result<SelectedRows, Refusal> {
    let deadline = machine.writes.deadline(timeout);
    let SelectRows { sql, schema, consistency, min_index, at_index, .. } = request;
    let consistency = Consistency::try_from(consistency)
        .map_err(|e| Refusal::bad_call("`consistency` cannot be read").caused_by(e))?;
    if schema != sql.is_empty() {
        return Err(Refusal::bad_call("a request has either `sql` or `schema`"));
    }
    let sql = if schema { None } else { Some(sql) };
    let (index, selected) = if at_index == 0 {
        let slot = tokio::time::timeout_at(deadline.into(), STATEMENT_SLOT.lock()).await;
        let _slot = slot.map_err(|_| Refusal::new(Cause::Overloaded, "another statement is running on this host"))?;
        let reader = machine.reader.clone();
        let query = Box::new(move |canceled: &_| read(&reader, sql.as_deref(), canceled));
        machine.reads.run("SQL".to_owned(), query, consistency, min_index, deadline).await?
    } else if matches!(consistency, Consistency::Unspecified | Consistency::Local) {
        machine.reads.check_member()?;
        machine.check_not_halted()?;
        machine.group.until_visible(at_index.min(machine.group.newest_applied_index()), deadline).await;
        let read = move |reader: &_, canceled: &_| read(reader, sql.as_deref(), canceled);
        let gone = || Refusal::new(Cause::TrialStopped, "the read was canceled");
        machine.trials.read_at_index(at_index, read).await?.ok_or_else(gone)?
    } else {
        return Err(Refusal::bad_call("`at_index` says which state to read, so it needs no `consistency`"));
    };
    machine.check_name()?;
    Ok(SelectedRows { index, ..selected.map_err(to_refusal)? })
}

/// Runs a statement, or lists the columns if there is none. Also makes the message, which may be large.
fn read(reader: &MachineReader, sql: Option<&str>, canceled: &Cancellation) -> Result<Option<Answer>, MachineFault> {
    let answer = match sql {
        Some(sql) => reader.select(sql, canceled)?,
        None => Some(reader.columns().map(|(index, columns)| (index, Ok(columns)))?),
    };
    Ok(answer.map(|(index, selected)| (index, selected.map(to_selected_rows))))
}

fn to_selected_rows(SelectResult { rows, complete }: SelectResult) -> SelectedRows {
    let values = rows.values.into_iter().map(sql_value).collect();
    SelectedRows { columns: rows.columns, values, truncated: !complete, index: 0 }
}

/// The refusal of a statement without a result.
pub(super) fn to_refusal(error: SelectError) -> Refusal {
    match &error {
        SelectError::Invalid(_) => {
            with_table_missing(Refusal::bad_call(error.to_string()).with_cause_name(STATEMENT_INVALID))
        }
        SelectError::Denied(_) => Refusal::bad_call(error.to_string()).with_cause_name(STATEMENT_DENIED),
        SelectError::DuplicateKeys(_) => Refusal::new(Cause::PreconditionFailed, error.to_string()),
        SelectError::TooMuchWork(_) => Refusal::new(
            Cause::Rejected(tonic::Code::ResourceExhausted),
            format!("{error}, or use `telegraft export FILE --query SQL`"),
        ),
    }
}

/// Adds to the refusal of a statement whether it has failed because a table does not exist.
pub(super) fn with_table_missing(refusal: Refusal) -> Refusal {
    let is_missing = says_table_is_missing(&refusal.message);
    refusal.with_metadata(TABLE_MISSING_KEY, is_missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_of_a_statement_says_whether_a_table_is_missing() {
        for (message, expected) in [("no such table: t", "true"), ("no such column: c", "false")] {
            let refusal = to_refusal(SelectError::Invalid(message.to_owned()));
            assert_eq!(refusal.metadata[TABLE_MISSING_KEY], expected);
        }
    }
}
