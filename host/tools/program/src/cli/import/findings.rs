//! The report of the import of a SQLite file: the file's problems with their remedies, or what was imported.

use std::{collections::BTreeSet, env, error::Error, path::Path};

use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    advice::for_machine,
    failure::Failure,
    output::{Output, counted, format_count, number_cell, quoted},
    safe_text::one_line,
};
use telegraft_machine::trial::{ImportError, ImportProblem, ImportReport, Remedy, TakenSchema, TrialError};
use telegraft_ports::chain;
use telegraft_proto::v1::MachineInfo;

use crate::cli::{lifecycle, sql::printable};

/// The failure of writing the temporary files.
pub fn scratch_failure(error: &(dyn Error + 'static)) -> Failure {
    Failure::refused(format!(
        "cannot build the machine in {}: {}\n  what to do: if that folder has no room for three times the file, name another one \
         in the variable TMPDIR",
        env::temp_dir().display(),
        chain(error)
    ))
}

/// The failure of an import that has no report.
pub fn import_failure(file: &Path, error: &ImportError) -> Failure {
    let name = file.display();
    let why = one_line(&chain(error)).into_owned();
    match error {
        ImportError::Unreadable(_) | ImportError::Damaged(_) => Failure::usage(format!(
            "nothing was imported from {name}: {why}\n  what to do: copy it again with SQLite's `.backup`, to a folder that you may \
             write to. SQLite's `.recover` saves what is left of a damaged file"
        )),
        ImportError::HotJournal(_) => Failure::usage(format!(
            "nothing was imported from {name}: {why}\n  what to do: keep both files, and open the database once with its own \
             program or with `sqlite3 FILE .tables`, which undoes that transaction"
        )),
        ImportError::NoSuchObject(_) => {
            Failure::usage(format!("nothing was imported from {name}: {why} (--leave-out)"))
        }
        ImportError::Activation(rejection) => {
            let advice = match rejection.cause.limit() {
                Some(limit) => format!("raise the limit with --limit {}=VALUE", limit.name()),
                None => "check which of the module's schema versions the file has, and give it with --schema-version"
                    .to_owned(),
            };
            Failure::refused(format!("nothing was imported from {name}: {why}\n  what to do: {advice}"))
        }
        ImportError::Trial(TrialError::Module(_)) => Failure::usage(format!("nothing was imported from {name}: {why}")),
        ImportError::Trial(_) => scratch_failure(error),
    }
}

/// Fails with all problems of a file, if it has any.
pub fn check(file: &Path, report: &ImportReport) -> Result<(), Failure> {
    let problems = &report.problems;
    if problems.is_empty() {
        return Ok(());
    }
    let count = counted(problems.len() as u64, "problem");
    let mut failure = Failure::refused(format!("nothing was imported: {} has {count}", file.display()));
    for ImportProblem { kind, name, why, .. } in problems {
        let object = format!("{kind} {}", printable(name));
        failure.message.push_str(&format!("\n  {}: {}", object.trim_end(), one_line(why)));
    }
    for remedy in problems.iter().map(|problem| problem.remedy).collect::<BTreeSet<_>>() {
        failure.message.push_str(&format!("\n  what to do: {}", advice(remedy)));
    }
    let to_leave_out = problems.iter().filter(|problem| matches!(problem.remedy, Remedy::Change | Remedy::Replace));
    let flags: BTreeSet<String> =
        to_leave_out.map(|problem| format!(" --leave-out {}", one_line(&quoted(Path::new(&problem.name))))).collect();
    if !flags.is_empty() {
        failure.message.push_str(&format!("\n  to import the rest without them:{}", String::from_iter(flags)));
    }
    let to_json = |ImportProblem { kind, name, why, remedy }: &ImportProblem| json!({ "kind": kind, "name": name, "message": why, "advice": advice(*remedy) });
    failure.details.add("problems", problems.iter().map(to_json).collect::<Vec<_>>());
    Err(failure)
}

/// What the user can do about the findings that have this remedy.
fn advice(remedy: Remedy) -> &'static str {
    match remedy {
        Remedy::Change => "change such objects in a copy of the file; docs/modules/sql.md says what a module may use",
        Remedy::Replace => {
            "if a virtual table has rows that no other table has, save them in a copy of the file: CREATE TABLE … AS SELECT. \
             Instead of FTS, let a later migration run CREATE TEXT INDEX (docs/modules/search.md)"
        }
        Remedy::Limit => {
            "raise the limit that is named, with --limit NAME=VALUE; `telegraft machine limits` shows the maximum"
        }
        Remedy::Orphans => {
            "`PRAGMA foreign_key_check` lists such rows. Remove them in a copy of the file, or keep them with --allow-orphans"
        }
        Remedy::Schema => {
            "if the file has an older schema version of the module, give that with --schema-version N. If the module can work with \
             these differences, add --allow-differences"
        }
        Remedy::Values => {
            "correct these values, or the expression of their generated column, in a copy of the file. To accept the new values, \
             add --allow-differences"
        }
        Remedy::Version => {
            "give the file's schema version with --schema-version N. Migrations up to N are skipped, so move the rows, alarms and \
             calls that the machine still needs to a later migration"
        }
    }
}

/// Prints what was imported into a machine, or without one, what would be.
pub fn print(report: &ImportReport, created: Option<&MachineInfo>, output: Output) -> Result<(), Failure> {
    let ImportReport { tables, notes, module, .. } = report;
    let rows: u64 = tables.iter().map(|(_, rows)| rows).sum();
    let has_backfill = tables.iter().any(|(name, _)| name == "telegraft_backfills");
    let notes: Vec<&str> =
        notes.iter().map(String::as_str).chain(has_backfill.then_some(UNFINISHED_BACKFILL)).collect();
    if output.json {
        let tables: Vec<Value> = tables.iter().map(|(name, rows)| json!({ "table": name, "rows": rows })).collect();
        let module = module.as_ref().map(|TakenSchema { label, schema, from_schema }| {
            json!({ "label": label, "schema": schema, "from_schema": from_schema })
        });
        return output.json(&json!({
            "dry_run": created.is_none(), "machine": created.map(lifecycle::machine_json), "rows": rows, "tables": tables,
            "module": module, "notes": notes,
        }));
    }
    let mut table = output.table(&["table", "rows"]);
    table.add_rows(tables.iter().map(|(name, rows)| [Cell::new(printable(name)), number_cell(format_count(*rows))]));
    output.print_table(&table);
    output.line("");
    let advise = |text: &str| output.line(&for_machine(text, created.map_or("", |machine| &machine.name)));
    notes.iter().for_each(|note| advise(&format!("note: {}", one_line(note))));
    advise(&module.as_ref().map_or_else(|| NO_MODULE_NOTE.to_owned(), describe_schema_handling));
    let all = format!("{} in {}", counted(rows, "row"), counted(tables.len() as u64, "table"));
    output.line(&match created {
        Some(machine) => format!("created the machine {} with {all}", machine.name),
        None => format!("dry run: the file can be imported, with {all}. Nothing was changed"),
    });
    Ok(())
}

const UNFINISHED_BACKFILL: &str = "the file was exported during a backfill, so some rows are not filled yet. Only a later migration \
                                   finishes it; `telegraft machine backfills` shows whether one is left";

const NO_MODULE_NOTE: &str =
    "without --module, only `telegraft sql` uses the data; docs/operating/import.md says how a module takes it";

fn describe_schema_handling(TakenSchema { label, schema, from_schema }: &TakenSchema) -> String {
    let how = match from_schema {
        Some(from) if from == schema => "takes the schema as it is".to_owned(),
        Some(from) => format!("migrates the data from schema version {from}"),
        None => "runs all of its migrations".to_owned(),
    };
    format!("the module {} {how}, and has schema version {schema}", one_line(label))
}
