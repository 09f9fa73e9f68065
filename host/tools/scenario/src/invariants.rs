//! A scenario's invariants: SQL queries that must find no row in any state of a machine.

use serde_json::{Value, json};
use telegraft_machine::{MachineReader, Rows, Value as SqlValue};
use telegraft_ports::Cancellation;
use telegraft_raft::Index;
use telegraft_sim::machine::{MachineDisk, wasm::WasmDisk};

use crate::{cluster::Cluster, failure::Failure, step_failure::StepFailure};

/// Maximum number of the violating rows that a failure shows.
const ROWS_SHOWN_MAX: usize = 5;

/// One table `[[invariant]]` of a scenario's file.
#[derive(Clone, Debug)]
pub(crate) struct Invariant {
    pub line: usize,
    /// The number of its machine.
    pub machine: usize,
    /// The query for the rows that violate it.
    pub sql: String,
}

/// The beginning of a step that was played.
pub(crate) struct StepStart {
    pub line: Option<usize>,
    /// The newest committed entry of each machine at that moment.
    pub committed: Vec<Index>,
}

/// Checks the invariants when the first step began, and after each later entry. The hosts apply entries in batches, and
/// show only some of the states, so a new machine applies the log again.
pub(crate) fn check_invariants(
    invariants: &[Invariant],
    cluster: &Cluster,
    starts: &[StepStart],
) -> Result<(), StepFailure> {
    for (number, machine) in cluster.machines.iter().enumerate() {
        let own: Vec<&Invariant> = invariants.iter().filter(|invariant| invariant.machine == number).collect();
        let Some(first) = own.first() else { continue };
        let mut disk = WasmDisk::new().map_err(|fault| first.failure(&fault.into()))?;
        let mut replica = disk.open().map_err(|fault| first.failure(&fault.into()))?;
        for committed in &machine.world.judge().committed {
            replica.apply(std::slice::from_ref(&committed.entry)).map_err(|fault| first.failure(&fault.into()))?;
            let index = committed.entry.index;
            if starts.first().is_none_or(|start| index < start.committed[number]) {
                continue;
            }
            let step = starts.iter().rfind(|start| start.committed[number] < index);
            let reader = replica.reader().ok_or_else(|| first.failure(&Failure::unable("there is no reader")))?;
            for invariant in &own {
                let rows = invariant.violating_rows(reader).map_err(|failure| invariant.failure(&failure))?;
                if !rows.values.is_empty() {
                    return Err(violation(invariant, &rows, index, step));
                }
            }
        }
    }
    Ok(())
}

impl Invariant {
    fn violating_rows(&self, reader: &MachineReader) -> Result<Rows, Failure> {
        let answer = reader.select(&self.sql, &Cancellation::default())?;
        let (_, result) = answer.ok_or_else(|| Failure::unable("the query was canceled"))?;
        Ok(result.map_err(Failure::bad_call)?.rows)
    }

    fn failure(&self, failure: &Failure) -> StepFailure {
        StepFailure::from_failure(Some(self.line), "invariant", failure)
    }
}

fn violation(invariant: &Invariant, rows: &Rows, index: Index, step: Option<&StepStart>) -> StepFailure {
    let step = match step {
        Some(StepStart { line: Some(line), .. }) => format!(", in the step of line {line}"),
        Some(_) => String::new(),
        None => ", before the first step".to_owned(),
    };
    let row_to_json =
        |row: &[SqlValue]| Value::Object(rows.columns.iter().cloned().zip(row.iter().map(value_to_json)).collect());
    let first_rows: Value = rows.values.chunks(rows.columns.len()).take(ROWS_SHOWN_MAX).map(row_to_json).collect();
    StepFailure {
        line: Some(invariant.line),
        step: "invariant".to_owned(),
        what: format!("entry {index} violates it{step}"),
        expected: Some(format!("no row from {}", invariant.sql.trim())),
        actual: Some(first_rows.to_string()),
        mistake: false,
    }
}

fn value_to_json(value: &SqlValue) -> Value {
    match value {
        SqlValue::Null => Value::Null,
        SqlValue::Integer(number) => json!(number),
        SqlValue::Real(number) => json!(number),
        SqlValue::Text(text) => json!(text),
        SqlValue::Blob(bytes) => json!(format!("a blob of {} bytes", bytes.len())),
    }
}
