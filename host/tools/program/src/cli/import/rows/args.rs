//! The options of an import of rows.

use clap::{Args, ValueEnum};
use telegraft_proto::v1::import_rows::OnConflict;
use telegraft_rows::{DateOrder, Decimal, Encoding, Format, Guards, Options, QuotingRules};

/// The options for CSV and JSON Lines.
#[derive(Args, Clone, Debug, Default, PartialEq)]
#[command(next_help_heading = "Options for CSV and JSON Lines")]
pub struct RowsArgs {
    /// The table that gets the rows [default: the file's name without its extension]
    #[arg(long, value_name = "NAME")]
    pub(super) table: Option<String>,
    /// The name under which the machine remembers how far this import has come [default: the file's name; for a pipe,
    /// its first row]
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) id: Option<String>,
    /// What a row does whose key the table has already [default: it is a bad row]
    #[arg(long, value_name = "WHAT")]
    on_conflict: Option<Conflict>,
    /// The file's format [default: as its name or its beginning says]
    #[arg(long)]
    format: Option<FormatName>,
    /// The encoding of a file that is not Unicode
    #[arg(long)]
    encoding: Option<EncodingName>,
    /// The character between values, or `tab` [default: a comma, semicolon, tab or bar, as the header shows]
    #[arg(long, value_name = "CHAR", value_parser = delimiter)]
    delimiter: Option<char>,
    /// How a value has delimiters and line ends in it [default: csv]
    #[arg(long, value_name = "HOW")]
    quoting: Option<QuotingName>,
    /// The file has no header, and the table's columns in their order
    #[arg(long, conflicts_with = "columns")]
    no_header: bool,
    /// The column for a name in the file; 'NAME=' leaves its values out. May be given several times
    #[arg(long = "column", value_name = "NAME=COLUMN", value_parser = rename)]
    columns: Vec<(String, String)>,
    /// The decimal sign of numbers
    #[arg(long, value_name = "SIGN")]
    decimal: Option<Sign>,
    /// How to read dates: day-first or month-first (01/02/2024), serial (45323), or keep them as they are. May be given
    /// for each column
    #[arg(long, value_name = "[COLUMN=]ORDER", value_parser = date_order)]
    dates: Vec<(Option<String>, DateOrder)>,
    /// A text that stands for NULL, such as N/A. May be given several times
    #[arg(long = "null", value_name = "TEXT", allow_hyphen_values = true)]
    nulls: Vec<String>,
    /// What to do with a ' in front of a text such as =1+1, which `telegraft export` adds for spreadsheets
    #[arg(long, value_name = "WHAT")]
    guards: Option<GuardsName>,
    /// Take numbers such as 1.23E+15, whose last digits a spreadsheet has dropped, and round those with too many digits
    #[arg(long)]
    allow_rounded: bool,
    /// Take rows that have fewer values than the header
    #[arg(long)]
    allow_short_rows: bool,
    /// Take values as they are written, whatever their columns' types are, and keep a ' in front of a text
    #[arg(long, conflicts_with_all = ["decimal", "dates", "guards"])]
    exact: bool,
    /// Set from the option that all kinds of files have.
    #[arg(skip)]
    pub allow_orphans: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Conflict {
    Skip,
    Update,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum FormatName {
    Csv,
    Jsonl,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum EncodingName {
    #[value(name = "utf-8", alias = "utf-16")]
    Utf8,
    #[value(name = "windows-1252", aliases = ["cp1252", "latin1", "latin-1", "iso-8859-1"])]
    Windows1252,
    MacRoman,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum GuardsName {
    Remove,
    Keep,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Sign {
    Point,
    Comma,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum QuotingName {
    /// It is in quotes, and its own quotes are doubled
    Csv,
    /// It has none, and a quote is a character like any other
    None,
    /// They follow a backslash, as PostgreSQL's COPY and MySQL's INTO OUTFILE write them by default
    Backslash,
    /// It may be in quotes, and has backslashes too, as with MySQL's ENCLOSED BY
    Both,
}

fn delimiter(text: &str) -> Result<char, &'static str> {
    let letter = if matches!(text, "tab" | "\\t") { Some('\t') } else { text.parse().ok() };
    letter
        .filter(|letter| !matches!(letter, '"' | '\n' | '\r'))
        .ok_or("give one character that is not a quote, or `tab`")
}

fn rename(text: &str) -> Result<(String, String), &'static str> {
    let (name, column) = text.rsplit_once('=').ok_or("write NAME=COLUMN, or NAME= to leave its values out")?;
    Ok((name.to_owned(), column.to_owned()))
}

/// Parses `ORDER` or `COLUMN=ORDER`. The first result is the column, or `None` if the text names no column.
fn date_order(text: &str) -> Result<(Option<String>, DateOrder), &'static str> {
    let (column, order) =
        text.rsplit_once('=').map_or((None, text), |(column, order)| (Some(column.to_owned()), order));
    match order {
        "day-first" => Ok((column, DateOrder::DayFirst)),
        "month-first" => Ok((column, DateOrder::MonthFirst)),
        "serial" => Ok((column, DateOrder::Serial)),
        "keep" => Ok((column, DateOrder::Keep)),
        _ => Err("the order must be day-first, month-first, serial or keep"),
    }
}

impl RowsArgs {
    /// Whether any of these options is given.
    pub fn are_given(&self) -> bool {
        *self != Self::default()
    }

    pub(super) fn format(&self) -> Option<Format> {
        self.format.map(|name| if name == FormatName::Csv { Format::Csv } else { Format::JsonLines })
    }

    /// The first given flag that only CSV has a use for.
    pub(super) fn flag_for_csv(&self) -> Option<&'static str> {
        let flags = [
            ("--delimiter", self.delimiter.is_some()),
            ("--quoting", self.quoting.is_some()),
            ("--no-header", self.no_header),
            ("--guards", self.guards.is_some()),
            ("--allow-short-rows", self.allow_short_rows),
        ];
        flags.into_iter().find(|(_, is_given)| *is_given).map(|(flag, _)| flag)
    }

    pub(super) fn on_conflict(&self) -> OnConflict {
        match self.on_conflict {
            None => OnConflict::Unspecified,
            Some(Conflict::Skip) => OnConflict::Skip,
            Some(Conflict::Update) => OnConflict::Update,
        }
    }

    /// Translates the flags into the options of the reader of rows.
    pub(super) fn options(&self) -> Options {
        Options {
            encoding: match self.encoding {
                None | Some(EncodingName::Utf8) => Encoding::Utf8,
                Some(EncodingName::Windows1252) => Encoding::Windows1252,
                Some(EncodingName::MacRoman) => Encoding::MacRoman,
            },
            delimiter: self.delimiter,
            quoting: self.quoting.map(|name| QuotingRules {
                has_quotes: matches!(name, QuotingName::Csv | QuotingName::Both),
                has_escapes: matches!(name, QuotingName::Backslash | QuotingName::Both),
            }),
            lacks_header: self.no_header,
            renames: self.columns.clone(),
            decimal: self.decimal.map(|sign| if sign == Sign::Point { Decimal::Point } else { Decimal::Comma }),
            dates: self.dates.clone(),
            nulls: self.nulls.clone(),
            guards: self.guards.map(|name| if name == GuardsName::Remove { Guards::Remove } else { Guards::Keep }),
            allows_rounded: self.allow_rounded,
            allows_short_rows: self.allow_short_rows,
            is_exact: self.exact,
        }
    }
}
