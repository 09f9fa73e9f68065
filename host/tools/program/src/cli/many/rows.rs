//! Runs one SQL read in many machines, and joins their results into one, with the machine's name in the first column.

use std::{cell::Cell, collections::BTreeMap};

use prost::Message as _;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    output::counted,
    safe_text::one_line,
};
use telegraft_proto::v1::{SelectedRows, SqlValue, sql_value::Value};

use super::{Outcomes, Selection};

/// Number of machines that are read at once. A host runs one statement at a time, and the others wait within their
/// deadlines.
const AT_ONCE: usize = 2;
/// Size of all results, in bytes, from which on no further machine is read. They are kept in memory until all have
/// come.
const BYTES_MAX: usize = 256 << 20;

/// What one machine has added to the result.
pub struct MachineRows {
    /// The log index at which it was read.
    pub index: u64,
    /// Its number of rows.
    pub rows: u64,
}

/// Reads each machine of the target's prefix with `select`. Returns all rows, in the order of the machines' names.
///
/// # Errors
///
/// Fails if no machine matches.
pub async fn select_all(
    target: &Target,
    select: impl AsyncFn(&Connection) -> Result<SelectedRows, Failure>,
) -> Result<(SelectedRows, Outcomes<MachineRows>), Failure> {
    let selection = Selection::resolve(target, &target.machine).await?.at_once(AT_ONCE);
    let bytes = Cell::new(0);
    let read = async |connection: Connection| {
        if bytes.get() >= BYTES_MAX {
            return Err(Failure::refused(format!(
                "not read, because the other machines' results have {} MiB already\n  what to do: select fewer rows, or use a \
                 longer prefix",
                BYTES_MAX >> 20
            )));
        }
        let selected = select(&connection).await?;
        bytes.set(bytes.get() + selected.encoded_len() + size_of_val(selected.values.as_slice()));
        Ok(selected)
    };
    Ok(join_results(selection.run_each("reading", read).await))
}

/// Joins the results whose columns are those that most machines have returned. A machine with other columns counts as
/// failed. So does one whose result is truncated, although its rows are included.
fn join_results(results: Outcomes<SelectedRows>) -> (SelectedRows, Outcomes<MachineRows>) {
    let mut counts = BTreeMap::<_, usize>::new();
    for (_, selected) in &results.done {
        *counts.entry(&selected.columns).or_default() += 1;
    }
    let common_columns =
        counts.into_iter().max_by_key(|(_, count)| *count).map(|(columns, _)| columns.clone()).unwrap_or_default();
    let columns = ["machine".to_owned()].into_iter().chain(common_columns.clone()).collect();
    let mut all = SelectedRows { columns, ..SelectedRows::default() };
    let parts = results.and_then(|name, SelectedRows { columns, values, truncated, index }| {
        if columns != common_columns {
            return Err(Failure::refused(format!(
                "the rows are left out, because their columns are ({}), not ({})\n  what to do: name the columns in the \
                 statement; `telegraft machine list` shows each machine's schema version",
                one_line(&columns.join(", ")),
                one_line(&common_columns.join(", "))
            )));
        }
        let width = columns.len().max(1);
        let mut values = values.into_iter();
        let rows = (values.len() / width) as u64;
        for _ in 0..rows {
            all.values.push(SqlValue { value: Some(Value::Text(name.to_owned())) });
            all.values.extend(values.by_ref().take(width));
        }
        all.truncated |= truncated;
        if truncated { Err(incomplete_result_failure(rows)) } else { Ok(MachineRows { index, rows }) }
    });
    (all, parts)
}

/// The failure of a machine of whose result only the first `rows` have come.
pub fn incomplete_result_failure(rows: u64) -> Failure {
    Failure::refused(format!(
        "the result is incomplete: only the first {} fit into a reply\n  what to do: `telegraft export FILE --query …` \
         writes all rows of a machine; or select fewer rows or columns at once, for example with WHERE and LIMIT",
        counted(rows, "row")
    ))
}
