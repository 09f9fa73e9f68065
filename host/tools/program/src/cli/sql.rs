//! `telegraft sql`: reads a machine's data with SQL, and prints it as a table, as JSON or as CSV. In each form,
//! integers, reals, texts, blobs and NULL can be told apart.

use std::{
    io::{self, IsTerminal as _},
    path::Path,
    time::Duration,
};

use clap::Args;
use comfy_table::{Cell, Table};
use serde_json::{Map, Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    error_details::Reason,
    failure::Failure,
    files,
    operation::Operation,
    output::{Output, counted, format_count, number_cell},
    streams::{stderr_line, stdout_data},
};
use telegraft_proto::v1::{Consistency, SelectRows, SelectedRows, SqlValue, sql_value::Value as Sql};
use telegraft_rows::{distinct_names, is_formula};
use tonic::{Code, Status};

use super::{
    call::{Freshness, to_hex},
    many::{
        self,
        rows::{incomplete_result_failure, select_all},
    },
};

/// Deadline of a statement, unless `--timeout` sets another. Hosts allow no longer one by default.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a statement on an older state, which is rebuilt first.
pub const REBUILD_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum number of characters of a value in a table.
const CELL_CHARS_MAX: usize = 100;
/// The note of a result from many machines.
const MOMENTS_NOTE: &str = "the machines were read at different moments";

/// `telegraft sql`
#[derive(Args, Debug)]
pub struct SqlArgs {
    /// One statement, also with EXPLAIN QUERY PLAN in front; -, or none: standard input
    #[arg(value_name = "SELECT …", conflicts_with = "schema")]
    statement: Option<String>,
    /// List the tables and views with their columns
    #[arg(long)]
    schema: bool,
    /// Print CSV: texts in quotes, numbers and blobs (x'0aff') without, and nothing for NULL
    #[arg(long)]
    csv: bool,
    /// Print all texts of the CSV unchanged. Otherwise, one that a spreadsheet would take for a formula gets a ' in
    /// front
    #[arg(long, requires = "csv")]
    exact: bool,
    #[command(flatten)]
    freshness: Freshness,
    /// Read the state at this log index, which the host rebuilds from a snapshot and its log
    #[arg(long, value_name = "N", conflicts_with = "consistency", value_parser = clap::value_parser!(u64).range(1..))]
    at_index: Option<u64>,
}

/// Runs a statement on the machine, and prints its rows.
///
/// # Errors
///
/// Returns the cluster's refusal, or fails if the result is incomplete.
pub async fn run(target: &Target, args: &SqlArgs, output: Output) -> Result<(), Failure> {
    if args.csv && output.json {
        return Err(Failure::usage("give either --csv or --json"));
    }
    let sql = if args.schema { String::new() } else { args.text()? };
    let at_index = args.at_index.unwrap_or_default();
    // The state at an index is the same on every host that has it.
    let default_consistency = if at_index == 0 { Consistency::Linearizable } else { Consistency::Local };
    let (consistency, min_index) = args.freshness.fields_if_given().unwrap_or((default_consistency, 0));
    let statement = SelectRows {
        machine: String::new(),
        sql,
        schema: args.schema,
        consistency: consistency.into(),
        min_index,
        at_index,
    };
    if many::is_prefix(&target.machine) {
        return run_for_prefix(target, args, &statement, output).await;
    }
    let connection = target.connect().await?;
    let doing = match at_index {
        0 => "running the statement".to_owned(),
        _ => format!("rebuilding the state at index {}", format_count(at_index)),
    };
    let selected = Operation::repeatable(&doing).wait(select(&connection, &statement)).await;
    let selected = selected.map_err(|failure| failure.with_default_machine_note(&target.machine))?;
    if output.json {
        output.json(&as_json(&selected))?;
    } else if args.csv {
        print_csv(&selected, args.exact);
    } else if let Some(plan) = as_query_plan(&selected) {
        output.line(&plan);
    } else {
        print(&selected, &format!("at index {}", format_count(selected.index)), output);
    }
    if selected.truncated { Err(incomplete_result_failure(rows(&selected).count() as u64)) } else { Ok(()) }
}

async fn select(connection: &Connection, statement: &SelectRows) -> Result<SelectedRows, Failure> {
    let timeout = if statement.at_index == 0 { TIMEOUT } else { REBUILD_TIMEOUT };
    let request =
        connection.request_within(SelectRows { machine: connection.machine.clone(), ..statement.clone() }, timeout);
    let selected = connection.machines().select(request).await;
    Ok(selected.map_err(|status| failure_of(statement, &status))?.into_inner())
}

/// The failure of a statement. If it has needed a majority and found none, it says how to read without one.
fn failure_of(statement: &SelectRows, status: &Status) -> Failure {
    let failure = Failure::from_read_status("the statement", status);
    let lacks_majority = failure.has_code(Code::Unavailable)
        && [Reason::NoLeader, Reason::LeaderChanged, Reason::Deadline].into_iter().any(|one| failure.has_reason(one));
    // The command's own deadline may pass before a host that is cut off has said so.
    let may_lack_majority = lacks_majority || failure.has_code(Code::DeadlineExceeded);
    if may_lack_majority && statement.consistency() == Consistency::Linearizable {
        return failure
            .with_note("`--consistency local` reads this host's data without a majority, but it may be outdated");
    }
    failure
}

/// Runs a statement on each machine of a prefix, and prints all rows as one result.
async fn run_for_prefix(
    target: &Target,
    args: &SqlArgs,
    statement: &SelectRows,
    output: Output,
) -> Result<(), Failure> {
    if statement.at_index > 0 || statement.min_index > 0 {
        return Err(Failure::usage("each machine has its own log, so an index needs the name of one machine"));
    }
    let (selected, parts) =
        select_all(target, async |connection: &Connection| select(connection, statement).await).await?;
    if output.json {
        let mut report = parts.to_json(|part| json!({ "index": part.index, "rows": part.rows }));
        let names = distinct_names(&selected.columns);
        report["rows"] = json_rows(&selected, &names).into();
        report["columns"] = names.into();
        report["truncated"] = selected.truncated.into();
        report["note"] = MOMENTS_NOTE.into();
        output.json(&report)?;
    } else if !parts.done.is_empty() || !selected.values.is_empty() {
        if args.csv {
            print_csv(&selected, args.exact);
        } else {
            print(&selected, "in all", output);
        }
        let indexes: Vec<String> =
            parts.done.iter().map(|(name, part)| format!("{name} at index {}", part.index)).collect();
        let indexes = many::abbreviate_names(indexes.iter().map(String::as_str));
        stderr_line(format_args!("note: {MOMENTS_NOTE}{}{indexes}", if indexes.is_empty() { "" } else { ": " }));
    }
    parts.into_result()
}

impl SqlArgs {
    /// The statement, from the command line or from standard input.
    pub fn text(&self) -> Result<String, Failure> {
        let text = match self.statement.as_deref() {
            Some(statement) if statement != "-" => statement.to_owned(),
            None if io::stdin().is_terminal() => String::new(),
            _ => files::read_text(Path::new("-"))?,
        };
        if text.trim().is_empty() {
            let message = "there is no statement\n  what to do: give one, for example `telegraft sql \"SELECT 1\"`; \
                           `telegraft sql --schema` lists the tables and their columns";
            return Err(Failure::usage(message));
        }
        Ok(text)
    }
}

/// The rows. Each has one value per column.
fn rows(selected: &SelectedRows) -> impl Iterator<Item = &[SqlValue]> {
    selected.values.chunks(selected.columns.len().max(1))
}

/// Prints a table, or on a terminal that is too narrow for it, each row as a list of its values. Notes that are not
/// data go to stderr, where `source` follows the number of rows.
fn print(selected: &SelectedRows, source: &str, output: Output) {
    let names: Vec<String> = selected.columns.iter().map(|name| printable(name)).collect();
    let table = table(selected, &names, output);
    let width: usize = table.column_max_content_widths().into_iter().map(|width| usize::from(width) + 2).sum();
    let is_cut = if Table::new().width().is_some_and(|of_terminal| width > usize::from(of_terminal) + 2) {
        output.line(&as_lists(selected, &names));
        false
    } else {
        output.print_table(&table);
        selected.values.iter().any(|value| value_text(value).chars().nth(CELL_CHARS_MAX).is_some())
    };
    let cut = if is_cut { "; long values are cut (…): --json and --csv print them whole" } else { "" };
    stderr_line(format_args!("{} {source}{cut}", counted(rows(selected).count() as u64, "row")));
}

/// The result of EXPLAIN QUERY PLAN, with each step indented below its parent; `None` for any other result.
fn as_query_plan(selected: &SelectedRows) -> Option<String> {
    if selected.columns != ["id", "parent", "notused", "detail"] {
        return None;
    }
    let mut open_steps = Vec::new();
    let mut lines = vec!["QUERY PLAN".to_owned()];
    for row in rows(selected) {
        let [id, parent, _, SqlValue { value: Some(Sql::Text(detail)) }] = row else { return None };
        open_steps.truncate(open_steps.iter().position(|step| *step == parent).map_or(0, |depth| depth + 1));
        open_steps.push(id);
        lines.push(format!("{}{}", "  ".repeat(open_steps.len()), printable(detail)));
    }
    Some(lines.join("\n"))
}

/// The selected rows as a table for people, under the headings `names`. Long headings and texts are cut.
fn table(selected: &SelectedRows, names: &[String], output: Output) -> Table {
    let names: Vec<String> = names.iter().map(|name| truncate_cell(name.clone())).collect();
    let mut table = output.table(&names.iter().map(String::as_str).collect::<Vec<_>>());
    for row in rows(selected) {
        table.add_row(row.iter().map(|value| match value.value {
            Some(Sql::Integer(_) | Sql::Real(_)) => number_cell(value_text(value)),
            _ => Cell::new(truncate_cell(value_text(value))),
        }));
    }
    table
}

fn as_lists(selected: &SelectedRows, names: &[String]) -> String {
    let width = names.iter().map(|name| name.chars().count()).max().unwrap_or_default();
    let mut lines = Vec::new();
    for (place, row) in (1..).zip(rows(selected)) {
        lines.push(format!("row {}", format_count(place)));
        lines.extend(names.iter().zip(row).map(|(name, value)| format!("  {name:width$}  {}", value_text(value))));
    }
    lines.join("\n")
}

/// Shortens a text to [`CELL_CHARS_MAX`].
fn truncate_cell(text: String) -> String {
    match text.char_indices().nth(CELL_CHARS_MAX) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text,
    }
}

/// A value for people, in one line.
pub fn value_text(value: &SqlValue) -> String {
    match &value.value {
        Some(Sql::Text(value)) => unambiguous_text(value),
        _ => literal(value),
    }
}

/// A text for people: as it is, or in quotes if it could be taken for another value.
fn unambiguous_text(text: &str) -> String {
    let is_like_another = text.parse::<f64>().is_ok()
        || text.eq_ignore_ascii_case("null")
        || text.starts_with("x'")
        || text.starts_with('"')
        || text.trim() != text
        || text.is_empty();
    if is_like_another { format!("{text:?}") } else { printable(text) }
}

/// The text as it is, or in quotes with escapes if it has characters that cannot be seen, so that no two texts look the
/// same.
pub fn printable(text: &str) -> String {
    // Debug formatting escapes quotes and backslashes too, but those alone are no reason for quoting the text.
    let with_quotes_escaped = text.replace('\\', r"\\").replace('"', "\\\"").replace('\'', r"\'");
    if text.escape_debug().eq(with_quotes_escaped.chars()) { text.to_owned() } else { format!("{text:?}") }
}

/// A value that is no text, as SQL writes it.
fn literal(value: &SqlValue) -> String {
    match &value.value {
        None => "NULL".to_owned(),
        Some(Sql::Integer(integer)) => integer.to_string(),
        // With a point or an exponent, unlike an integer.
        Some(Sql::Real(real)) => format!("{real:?}"),
        Some(Sql::Text(text)) => format!("'{}'", text.replace('\'', "''")),
        Some(Sql::Blob(blob)) => format!("x'{}'", to_hex(blob)),
    }
}

/// Prints CSV, and says on stderr if it differs from the data.
fn print_csv(selected: &SelectedRows, is_exact: bool) {
    stdout_data(&as_csv(selected, is_exact));
    let texts = selected.values.iter().filter_map(|value| match &value.value {
        Some(Sql::Text(text)) => Some(text),
        _ => None,
    });
    let formulas = texts.chain(&selected.columns).filter(|text| is_formula(text)).count();
    if formulas > 0 && !is_exact {
        stderr_line(format_args!(
            "warning: a ' was put before {} that a spreadsheet would take for a formula; --exact leaves it out",
            counted(formulas as u64, "text")
        ));
    }
}

/// The selected rows as CSV with a header line. Texts are always quoted, and NULL is an empty field unless it is the
/// only column. Unless `is_exact`, a text that a spreadsheet may compute gets an apostrophe in front.
fn as_csv(selected: &SelectedRows, is_exact: bool) -> String {
    let quoted = |text: &str| {
        let guard = if !is_exact && is_formula(text) { "'" } else { "" };
        format!("\"{guard}{}\"", text.replace('"', "\"\""))
    };
    let cell = |value: &SqlValue| match &value.value {
        // Many programs skip empty lines.
        None if selected.columns.len() == 1 => "NULL".to_owned(),
        None => String::new(),
        Some(Sql::Text(text)) => quoted(text),
        _ => literal(value),
    };
    let head = selected.columns.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(",");
    let lines = rows(selected).map(|row| row.iter().map(cell).collect::<Vec<_>>().join(","));
    [head].into_iter().chain(lines).collect::<Vec<_>>().join("\n")
}

fn as_json(selected: &SelectedRows) -> Value {
    let names = distinct_names(&selected.columns);
    let rows = json_rows(selected, &names);
    json!({ "index": selected.index, "columns": names, "rows": rows, "truncated": selected.truncated })
}

/// The rows as objects, whose keys are `names`: one for each column, and all different.
fn json_rows(selected: &SelectedRows, names: &[String]) -> Vec<Value> {
    let object =
        |row: &[SqlValue]| names.iter().cloned().zip(row.iter().map(json_value)).collect::<Map<String, Value>>();
    rows(selected).map(|row| object(row).into()).collect()
}

/// A value in JSON: a number, a string, null, or an object for what JSON does not have.
pub fn json_value(value: &SqlValue) -> Value {
    match &value.value {
        None => Value::Null,
        Some(Sql::Integer(integer)) => json!(integer),
        Some(Sql::Real(real)) if real.is_finite() => json!(real),
        Some(Sql::Real(real)) => json!({ "real": real.to_string() }),
        Some(Sql::Text(text)) => json!(text),
        Some(Sql::Blob(blob)) => json!({ "blob": to_hex(blob) }),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn selected(columns: &[&str], values: Vec<Option<Sql>>) -> SelectedRows {
        let columns = columns.iter().map(|name| (*name).to_owned()).collect();
        let values = values.into_iter().map(|value| SqlValue { value }).collect();
        SelectedRows { columns, values, truncated: false, index: 7 }
    }

    /// Values that would look the same if they were printed without their types.
    fn alike() -> Vec<Option<Sql>> {
        let text = |text: &str| Some(Sql::Text(text.to_owned()));
        vec![
            Some(Sql::Integer(1)),
            Some(Sql::Real(1.0)),
            text("1"),
            text("1.0"),
            None,
            text("NULL"),
            text(""),
            Some(Sql::Blob(vec![0x31].into())),
            text("x'31'"),
            text("\"1\""),
            text(" 1"),
            Some(Sql::Real(f64::INFINITY)),
            text("inf"),
        ]
    }

    #[test]
    fn each_form_tells_the_types_apart() {
        let values = alike();
        let rows = selected(&["v"], values.clone());
        let forms = [
            rows.values.iter().map(value_text).collect::<Vec<_>>(),
            as_csv(&rows, false).lines().skip(1).map(str::to_owned).collect(),
            rows.values.iter().map(|value| json_value(value).to_string()).collect(),
        ];
        for form in forms {
            assert_eq!(form.len(), values.len());
            assert_eq!(form.iter().collect::<BTreeSet<_>>().len(), values.len(), "{form:?}");
        }
    }

    #[test]
    fn a_text_cannot_control_the_terminal_or_leave_its_line() {
        for (given, expected) in [
            ("alice", "alice"),
            ("it's \"so\" C:\\x", "it's \"so\" C:\\x"),
            ("grüße 🦀", "grüße 🦀"),
            ("two\nlines", r#""two\nlines""#),
            ("\u{1b}[2J", r#""\u{1b}[2J""#),
            ("\u{9b}2J", r#""\u{9b}2J""#),
            ("\u{202e}txt", r#""\u{202e}txt""#),
        ] {
            assert_eq!(unambiguous_text(given), expected);
        }
    }

    #[test]
    fn a_query_plan_shows_each_step_below_its_parent() {
        let step = |id: i64, parent: i64, detail: &str| {
            [Sql::Integer(id), Sql::Integer(parent), Sql::Integer(0), Sql::Text(detail.to_owned())].map(Some)
        };
        let steps = [step(2, 0, "LIST SUBQUERY 1"), step(5, 2, "SCAN a"), step(9, 0, "SCAN \u{1b}")].concat();
        let plan = as_query_plan(&selected(&["id", "parent", "notused", "detail"], steps.clone()));
        assert_eq!(plan.unwrap(), "QUERY PLAN\n  LIST SUBQUERY 1\n    SCAN a\n  \"SCAN \\u{1b}\"");
        assert_eq!(as_query_plan(&selected(&["a", "b", "c", "d"], steps)), None);
    }

    #[test]
    fn csv_quotes_texts_and_doubles_their_quotes() {
        let rows = selected(&["a \"b\"", "c"], vec![Some(Sql::Text("x,\"y\"\nz".into())), None]);
        assert_eq!(as_csv(&rows, false), "\"a \"\"b\"\"\",\"c\"\n\"x,\"\"y\"\"\nz\",");
    }

    #[test]
    fn csv_has_no_formulas_unless_it_must_be_exact() {
        let text = |text: &str| selected(&["v"], vec![Some(Sql::Text(text.to_owned()))]);
        for formula in ["=1+1", "+A1", "-2+3", "@SUM(A1)", "\t=1", " \r\n=1", "＝1"] {
            assert_eq!(as_csv(&text(formula), false), format!("\"v\"\n\"'{formula}\""));
            assert_eq!(as_csv(&text(formula), true), format!("\"v\"\n\"{formula}\""));
        }
        for harmless in ["a=b", "-1.5", "+4930123", "-", "", "'=1"] {
            assert_eq!(as_csv(&text(harmless), false), format!("\"v\"\n\"{harmless}\""));
        }
        assert_eq!(as_csv(&selected(&["=v"], vec![Some(Sql::Integer(-1))]), false), "\"'=v\"\n-1");
    }

    #[test]
    fn json_loses_no_column_with_an_equal_name() {
        let values = [1, 2, 3, 4].map(|number| Some(Sql::Integer(number)));
        let json = as_json(&selected(&["id", "id", "id:1", "id"], values.into()));
        assert_eq!(json["rows"][0], json!({ "id": 1, "id:1": 2, "id:1:1": 3, "id:2": 4 }));
        assert_eq!(json["columns"], json!(["id", "id:1", "id:1:1", "id:2"]));
    }

    #[test]
    fn a_table_cuts_long_values_and_a_list_does_not() {
        let long = "é".repeat(CELL_CHARS_MAX + 1);
        let rows = selected(&["a", "b"], vec![Some(Sql::Text(long.clone())), Some(Sql::Integer(5))]);
        let names = ["a".to_owned(), "b".to_owned()];
        let table = table(&rows, &names, Output { json: false, color: false }).to_string();
        assert!(table.contains(&format!("{}…", "é".repeat(CELL_CHARS_MAX))) && !table.contains(&long), "{table}");
        assert_eq!(as_lists(&rows, &names), format!("row 1\n  a  {long}\n  b  5"));
    }
}
