//! The statement that adds each row of an import's batch. Callers cannot choose it, because most batches are not
//! audited.
//!
//! Rows of all shapes share one statement. A column that some of them leave out has a second parameter, which says what
//! a row gets.

use std::collections::BTreeSet;

use telegraft_machine::quote;
use telegraft_proto::v1::{ImportRows, SqlValue, TableColumn, import_rows::OnConflict, sql_value::Value};
use telegraft_server_base::refusal::Refusal;

/// The values of that second parameter. With either, a new row gets the column's default. If the row updates an
/// existing one, `GAP_MISSING` keeps the existing value. The parameter is NULL where the row has a value.
const GAP_DEFAULT: i64 = 1;
const GAP_MISSING: i64 = 2;

/// The words that mean something else than their own text as a default.
const KEYWORDS: [&str; 6] = ["NULL", "TRUE", "FALSE", "CURRENT_TIME", "CURRENT_DATE", "CURRENT_TIMESTAMP"];

/// A statement, and its parameters for one row after the other.
pub struct Insertion {
    pub sql: String,
    pub values: Vec<SqlValue>,
}

impl Insertion {
    /// Takes the values of a batch that has whole rows. `table` is needed only if it has gaps.
    pub fn from_batch(request: &mut ImportRows, table: &[TableColumn]) -> Result<Self, Refusal> {
        let width = request.columns.len().max(1);
        let mut gaps = vec![None; request.values.len()];
        let mut optional_columns = BTreeSet::new();
        for (places, gap) in [(&request.defaults, GAP_DEFAULT), (&request.missing, GAP_MISSING)] {
            for place in places.iter().map(|place| *place as usize) {
                let beyond = || Refusal::bad_call("`missing` and `defaults` must be places in `values`");
                *gaps.get_mut(place).ok_or_else(beyond)? = Some(Value::Integer(gap));
                optional_columns.insert(place % width);
            }
        }
        let sql = insert_statement(request, &optional_columns, table)?;
        let mut request_values = std::mem::take(&mut request.values).into_iter();
        let mut values = Vec::new();
        for gaps in gaps.chunks(width) {
            values.extend(request_values.by_ref().take(width));
            values.extend(optional_columns.iter().map(|column| SqlValue { value: gaps[*column].clone() }));
        }
        Ok(Self { sql, values })
    }
}

/// The `INSERT` statement of a batch. `optional_columns` are the indexes of the columns that have a second parameter.
/// Those parameters are numbered after all the values.
fn insert_statement(
    request: &ImportRows,
    optional_columns: &BTreeSet<usize>,
    table: &[TableColumn],
) -> Result<String, Refusal> {
    let mut names = Vec::new();
    let mut expressions = Vec::new();
    let mut assignments = Vec::new();
    let mut gap_parameter = request.columns.len();
    for (index, column) in request.columns.iter().enumerate() {
        let name = quote(column);
        let place = index + 1;
        if optional_columns.contains(&index) {
            gap_parameter += 1;
            let default = table.iter().find(|known| known.name.eq_ignore_ascii_case(column)).map(default_expression);
            expressions.push(format!("iif(?{gap_parameter}, {}, ?{place})", default.as_deref().unwrap_or("NULL")));
            assignments.push(format!("{name} = iif(?{gap_parameter} = {GAP_MISSING}, {name}, excluded.{name})"));
        } else {
            expressions.push(format!("?{place}"));
            assignments.push(format!("{name} = excluded.{name}"));
        }
        names.push(name);
    }
    let on_conflict = match OnConflict::try_from(request.on_conflict) {
        Ok(OnConflict::Unspecified) => String::new(),
        Ok(OnConflict::Skip) => " ON CONFLICT DO NOTHING".to_owned(),
        Ok(OnConflict::Update) => format!(" ON CONFLICT DO UPDATE SET {}", assignments.join(", ")),
        Err(error) => return Err(Refusal::bad_call("`on_conflict` cannot be read").caused_by(error)),
    };
    Ok(format!(
        "INSERT INTO {}({}) VALUES ({}){on_conflict}",
        quote(&request.table),
        names.join(","),
        expressions.join(",")
    ))
}

/// A column's default as an SQL expression. In a table's definition, an identifier such as `DEFAULT abc` or
/// `DEFAULT "abc"` stands for its own text, so it becomes a string literal here.
fn default_expression(TableColumn { default, rowid, .. }: &TableColumn) -> String {
    let is_word = !default.starts_with(|letter: char| letter.is_ascii_digit())
        && default.chars().all(|letter| letter.is_ascii_alphanumeric() || "_$".contains(letter) || !letter.is_ascii());
    let unquote =
        |open, close: &str| Some(default.strip_prefix(open)?.strip_suffix(close)?.replace(&close.repeat(2), close));
    let quoted = unquote('"', "\"").or_else(|| unquote('`', "`")).or_else(|| unquote('[', "]"));
    let word = (is_word && !KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(default))).then(|| default.clone());
    match quoted.or(word) {
        // SQLite ignores the default of a row id.
        _ if *rowid || default.is_empty() => "NULL".to_owned(),
        Some(text) => format!("'{}'", text.replace('\'', "''")),
        // It may end with a comment.
        None => format!("({default}\n)"),
    }
}
