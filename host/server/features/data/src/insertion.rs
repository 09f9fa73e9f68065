//! The statement that adds each row of an import's batch. Callers cannot choose it, because most batches are not audited.
//!
//! Rows of all shapes share one statement. A column that some of them leave out has a second parameter, which says what a row gets.

use std::collections::BTreeSet;

use telegraft_machine::quote;
use telegraft_proto::v1::{ImportRows, SqlValue, TableColumn, import_rows::OnConflict, sql_value::Value};
use telegraft_server_base::refusal::Refusal;

/// The values of that parameter, which is NULL where the row has a value.
const DEFAULT: i64 = 1;
const MISSING: i64 = 2;

/// The words that mean something else than their own text as a default.
const KEYWORDS: [&str; 6] = ["NULL", "TRUE", "FALSE", "CURRENT_TIME", "CURRENT_DATE", "CURRENT_TIMESTAMP"];

/// A statement, and its parameters for one row after the other.
pub struct Insertion {
    pub sql: String,
    pub values: Vec<SqlValue>,
}

impl Insertion {
    /// Takes the values of a batch that has whole rows. `table` is needed only if it has gaps.
    pub fn of(asked: &mut ImportRows, table: &[TableColumn]) -> Result<Self, Refusal> {
        let width = asked.columns.len().max(1);
        let mut gaps = vec![None; asked.values.len()];
        let mut optional = BTreeSet::new();
        for (places, gap) in [(&asked.defaults, DEFAULT), (&asked.missing, MISSING)] {
            for place in places.iter().map(|place| *place as usize) {
                let beyond = || Refusal::bad_call("`missing` and `defaults` must be places in `values`");
                *gaps.get_mut(place).ok_or_else(beyond)? = Some(Value::Integer(gap));
                optional.insert(place % width);
            }
        }
        let sql = statement(asked, &optional, table)?;
        let mut given = std::mem::take(&mut asked.values).into_iter();
        let mut values = Vec::new();
        for gaps in gaps.chunks(width) {
            values.extend(given.by_ref().take(width));
            values.extend(optional.iter().map(|column| SqlValue { value: gaps[*column].clone() }));
        }
        Ok(Self { sql, values })
    }
}

fn statement(asked: &ImportRows, optional: &BTreeSet<usize>, table: &[TableColumn]) -> Result<String, Refusal> {
    let mut names = Vec::new();
    let mut places = Vec::new();
    let mut set = Vec::new();
    let mut gap = asked.columns.len();
    for (index, column) in asked.columns.iter().enumerate() {
        let name = quote(column);
        let place = index + 1;
        if optional.contains(&index) {
            gap += 1;
            let default = table.iter().find(|known| known.name.eq_ignore_ascii_case(column)).map(default_of);
            places.push(format!("iif(?{gap}, {}, ?{place})", default.as_deref().unwrap_or("NULL")));
            set.push(format!("{name} = iif(?{gap} = {MISSING}, {name}, excluded.{name})"));
        } else {
            places.push(format!("?{place}"));
            set.push(format!("{name} = excluded.{name}"));
        }
        names.push(name);
    }
    let on_conflict = match OnConflict::try_from(asked.on_conflict) {
        Ok(OnConflict::Unspecified) => String::new(),
        Ok(OnConflict::Skip) => " ON CONFLICT DO NOTHING".to_owned(),
        Ok(OnConflict::Update) => format!(" ON CONFLICT DO UPDATE SET {}", set.join(", ")),
        Err(error) => return Err(Refusal::bad_call("`on_conflict` cannot be read").caused_by(error)),
    };
    Ok(format!("INSERT INTO {}({}) VALUES ({}){on_conflict}", quote(&asked.table), names.join(","), places.join(",")))
}

/// A column's default as an expression. In a definition, a name stands for its own text.
fn default_of(TableColumn { default, rowid, .. }: &TableColumn) -> String {
    let is_word = !default.starts_with(|letter: char| letter.is_ascii_digit())
        && default.chars().all(|letter| letter.is_ascii_alphanumeric() || "_$".contains(letter) || !letter.is_ascii());
    let inside =
        |open, close: &str| Some(default.strip_prefix(open)?.strip_suffix(close)?.replace(&close.repeat(2), close));
    let quoted = inside('"', "\"").or_else(|| inside('`', "`")).or_else(|| inside('[', "]"));
    let word = (is_word && !KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(default))).then(|| default.clone());
    match quoted.or(word) {
        // SQLite ignores the default of a row id.
        _ if *rowid || default.is_empty() => "NULL".to_owned(),
        Some(text) => format!("'{}'", text.replace('\'', "''")),
        // It may end with a comment.
        None => format!("({default}\n)"),
    }
}
