//! What readers make of the files that people have, and that they give back whatever a writer has written.

use std::io::{self, Read};

use telegraft_rows::{
    Column, DateOrder, Decimal, Encoding, Format, Guards, Kind, Options, QuotingRules, ReadError, Reader, Style, Value,
    ValueRef, Writer,
};

/// Columns from `name TYPE, …`. A `!` after the type means NOT NULL, a `=` a default, and a `*` a generated column.
fn table(definition: &str) -> Vec<Column> {
    let column = |text: &str| {
        let (name, declared) = text.split_once(' ').unwrap_or((text, ""));
        let name = name.to_owned();
        let kind = Kind::from_declared_type(declared);
        let has = |sign| declared.contains(sign);
        Column {
            name,
            kind,
            declared: declared.to_owned(),
            refuses_null: has('!'),
            has_default: has('='),
            is_generated: has('*'),
        }
    };
    definition.split(", ").map(column).collect()
}

/// Gives one byte at a time, so that every character and line end is split.
struct Trickle<'a>(&'a [u8]);

impl Read for Trickle<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.0.read(&mut to[..1])
    }
}

fn rows(
    file: impl Read,
    format: Format,
    columns: &[Column],
    options: &Options,
) -> Result<Vec<Vec<Option<Value>>>, ReadError> {
    let mut reader = Reader::new(file, format, columns, options)?;
    std::iter::from_fn(|| reader.next_row().transpose()).map(|row| Ok(row?.values)).collect()
}

/// The rows with ` | ` between them, or the first problem with its advice.
fn told(file: &[u8], format: Format, definition: &str, options: &Options) -> String {
    let value = |value: &Option<Value>| match value {
        None => "DEFAULT".to_owned(),
        Some(Value::Null) => "NULL".to_owned(),
        Some(Value::Integer(integer)) => integer.to_string(),
        Some(Value::Real(real)) => format!("{real:?}"),
        Some(Value::Text(text)) => format!("<{text}>"),
        Some(Value::Blob(blob)) => format!("{blob:?}"),
    };
    match rows(Trickle(file), format, &table(definition), options) {
        Ok(rows) => {
            rows.iter().map(|row| row.iter().map(value).collect::<Vec<_>>().join(" ")).collect::<Vec<_>>().join(" | ")
        }
        Err(ReadError::Bad(bad)) => format!("{bad}; {}", bad.advice),
        Err(error) => error.to_string(),
    }
}

/// Checks a result, or the parts of a message with `…` between them.
#[track_caller]
fn check(format: Format, definition: &str, options: &Options, cases: &[(&str, &str)]) {
    for (file, expected) in cases {
        let told = told(file.as_bytes(), format, definition, options);
        let fits = if expected.contains('…') {
            expected.split('…').all(|part| told.contains(part))
        } else {
            told == *expected
        };
        assert!(fits, "{file:?} gives {told:?}, not {expected:?}");
    }
}

/// Checks the values of a column, which are given with `|` between them.
#[track_caller]
fn check_values(declared: &str, options: &Options, cases: &[(&str, &str)]) {
    for (values, expected) in cases {
        let file = format!("v;\n{}", values.replace('|', "\n"));
        let options = Options { delimiter: Some(';'), ..options.clone() };
        check(Format::Csv, &format!("v {declared}"), &options, &[(&file, expected)]);
    }
}

const GUESTS: &str = "id INTEGER, full_name TEXT, zip TEXT, paid REAL";
const CLEAN: &str = "id,full_name,zip,paid\n1,\"Zoë \"\"Z\"\"\nMüller\",00123,1234.5\n2,Šárka,,0.25\n";
const ROWS: &str = "1 <Zoë \"Z\"\nMüller> <00123> 1234.5 | 2 <Šárka> NULL 0.25";

#[test]
fn what_spreadsheets_save_gives_the_rows_of_a_clean_file() {
    let semicolons = CLEAN.replace(',', ";");
    for file in [
        CLEAN.to_owned(),
        CLEAN.trim_end().to_owned(),
        format!("\u{feff}{CLEAN}\u{1a}"),
        CLEAN.replace('\n', "\r").replace("\rM", "\nM"),
        CLEAN.replace('\n', "\r\n").replace("\r\nM", "\nM"),
        CLEAN.replace(',', "\t"),
        CLEAN.replace(',', "|"),
        CLEAN.replace(',', ", "),
        CLEAN.replace("1234.5", "\"1,234.50\""),
        semicolons.replace('.', ",").replace("1234", "1.234"),
        semicolons.replace('.', ",").replace("1234", "1\u{202f}234"),
        format!("sep=;\r\n{semicolons}"),
        format!("sep=:\n{}", CLEAN.replace(',', ":")),
        format!("Guests, by id;;;\n\"Printed\nin May\";;;\n;;;\n{semicolons};;;\n\n"),
        CLEAN.replace("\n2", "\n\n,,,\n \n2"),
        CLEAN.replace("id,full_name,zip", " ID,Full Name ,ZIP"),
        CLEAN.replace("paid", "paid,,").replace("5\n", "5,,\n"),
        ",id,full_name,zip,paid\n,1,\"Zoë \"\"Z\"\"\nMüller\",00123,1234.5\n,2,Šárka,,0.25,,\n".to_owned(),
        "\"id\",\"full_name\",\"zip\",\"paid\"\n\"1\",\"Zoë \"\"Z\"\"\nMüller\",\"00123\",\"1234.5\"\n\"\",\"\",\"\",\"\"\n\
         \"2\",\"Šárka\",\"\",\"0.25\"\n"
            .to_owned(),
    ] {
        check(Format::Csv, GUESTS, &Options::default(), &[(&file, ROWS)]);
    }
}

#[test]
fn unicode_is_recognized_and_an_older_encoding_must_be_named() {
    let read = |file: &[u8], encoding| told(file, Format::Csv, GUESTS, &Options { encoding, ..Options::default() });
    for mark in ["", "\u{feff}"] {
        let text = format!("{mark}{}", CLEAN.replace('Z', "🦀"));
        let forms: [Vec<u8>; 4] = [
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
            text.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
        ];
        for form in forms {
            assert_eq!(read(&form, Encoding::Utf8), ROWS.replace('Z', "🦀"));
            assert!(
                read(&form[..form.len() - 1], Encoding::Utf8).starts_with("line 4, column 4 (paid): the text is not")
            );
        }
    }
    let old = b"id,full_name\n1,\x80 \x9f\xfc\n";
    let refused = read(old, Encoding::Utf8);
    assert!(
        refused.starts_with("line 2, column 2 (full_name)") && refused.contains("--encoding windows-1252"),
        "{refused}"
    );
    assert_eq!(read(old, Encoding::Windows1252), "1 <€ Ÿü>");
    assert_eq!(read(old, Encoding::MacRoman), "1 <Ä ü¸>");
    assert!(read(b"PK\x03\x04\x14\0", Encoding::Utf8).contains("save the sheet as CSV"));
}

#[test]
fn a_bad_row_is_named_by_its_line_and_column() {
    let cases = [
        ("id,zip\n1,\"a\nb\"\n\nx,c\n", "line 5, column 1 (id): \"x\" is not a number…"),
        ("zip,id\n\"a\nb\",\u{1b}[2J\n", "line 3, column 2 (id): \"\\u{1b}[2J\" is not…"),
        ("id,zip\n1,\"a\n2,b\n", "line 2, column 2 (zip): a quote opens here…"),
        ("id,zip\n1,\"a\"b\n", "line 2, column 2 (zip): the value goes on…"),
        ("id,zip\n1,5\" disk\n", "1 <5\" disk>"),
        ("id,paid\n1,2,5\n", "line 2, column 3: the value \"5\" has no column…--delimiter"),
        (",id\n0,1\n", "line 2, column 1: …--column ="),
        ("id,zip\n1\n", "line 2, column 2 (zip): the row ends…--allow-short-rows"),
        ("full_name,zip\na,b\n\u{feff}full_name,zip\n", "line 3: the row has the names of the columns…"),
        ("id,mail\n", "line 1, column 2: the table has no column \"mail\"; it has id, full_name, zip, paid…--column"),
        ("id,ID\n", "line 1, column 2: …twice"),
        ("1,a,b,2\n", "line 1: there is no header…--no-header"),
        ("\u{feff}\n", "line 1: the file is empty…"),
        ("id\n", ""),
    ];
    check(Format::Csv, GUESTS, &Options::default(), &cases);
    let mut reader =
        Reader::new(&b"id\n1\nx\n\"y\"z\n4\n"[..], Format::Csv, &table(GUESTS), &Options::default()).unwrap();
    let lines: Vec<_> =
        std::iter::from_fn(|| reader.next_row().transpose()).map(|row| row.ok().map(|row| row.line)).collect();
    assert_eq!(lines, [Some(2), None, None, Some(5)]);
}

#[test]
fn options_say_what_a_file_does_not() {
    let renames = vec![("Post code".to_owned(), "zip".to_owned()), ("note".to_owned(), String::new())];
    let options = Options { renames, nulls: vec!["N/A".to_owned()], allows_short_rows: true, ..Options::default() };
    check(Format::Csv, GUESTS, &options, &[("id,note,post code\nN/A,x,07\n2\n", "NULL <07> | 2 NULL")]);
    assert_eq!(options.unknown_column(&table(GUESTS)), None);
    assert_eq!(options.unknown_column(&table("id")), Some("zip"));
    let cases = [("1;a;07;2,5\n", "1 <a> <07> 2.5"), (CLEAN, "line 1: …leave out --no-header")];
    check(Format::Csv, GUESTS, &Options { lacks_header: true, ..Options::default() }, &cases);
    let cases = [("id,zip\r\nx,\"'=a\r\n\"\r\n\"\",07\r\n", "<x> <'=a\r\n> | <> <07>")];
    check(Format::Csv, GUESTS, &Options { is_exact: true, ..Options::default() }, &cases);
}

#[test]
fn an_empty_value_is_null_unless_the_column_refuses_that() {
    let cases = [
        ("a,b,c,d,e\n,,,1,9\n", "NULL <> DEFAULT 1"),
        ("a,b,c,d\n\"\",NULL,1,1\n", "<> <NULL> 1 1"),
        ("b,d\nx,\n", "line 2, column 2 (d): there is no value, and the column is NOT NULL…"),
        ("a,b\n", "line 1: the header lacks the column \"d\"…"),
    ];
    check(Format::Csv, "a TEXT=, b TEXT!, c INT!=, d INT!, e INT*", &Options::default(), &cases);
}

#[test]
fn a_number_with_two_meanings_needs_a_flag_or_another_number_of_its_column() {
    let none = Options::default();
    let with = |decimal| Options { decimal: Some(decimal), ..Options::default() };
    let reals = [
        ("1,234", "line 2, column 1 (v): \"1,234\" is ambiguous: it may be 1234 or 1.234…--decimal comma"),
        ("1.234", "is ambiguous…--decimal point"),
        ("1,234|2,5", "1.234 | 2.5"),
        ("1,234|2.5", "1234 | 2.5"),
        ("0,123|1.234.567| −1 234,5 |1,23E+15", "0.123 | 1234567 | -1234.5 | 1230000000000000.0"),
        ("1'234.5|12,34,567|.5|1e-3", "1234.5 | 1234567 | 0.5 | 0.001"),
        ("2,5|2.5", "line 3…not a number with a decimal comma"),
        ("12%", "is not a number…"),
        ("1,23,4", "is not a number…"),
        ("NaN", "is not a number…"),
    ];
    check_values("REAL", &none, &reals);
    check_values("REAL", &with(Decimal::Comma), &[("1,234|1.234", "1.234 | 1234"), ("1.5", "as --decimal says…")]);
    check_values("REAL", &with(Decimal::Point), &[("1,234|1.234", "1234 | 1.234")]);
    check(
        Format::Csv,
        "r REAL, i INT",
        &none,
        &[("r,i\n1.234,1\n", "1.234 1"), ("r,i\n1,1.000\n", "(i)…is ambiguous")],
    );
    let integers = [
        ("007|+5|TRUE|false|null|9007199254740993,00", "7 | 5 | 1 | 0 | NULL | 9007199254740993"),
        ("12.5", "is not a whole number…--exact"),
        ("9223372036854775808", "does not fit…"),
        ("1.23E+15", "a spreadsheet has dropped…--allow-rounded"),
    ];
    check_values("INTEGER", &none, &integers);
    check_values("TEXT", &none, &[("007|1,50| a ", "<007> | <1,50> | < a >"), ("4,00638E+12", "--allow-rounded…")]);
    check_values("TEXT", &Options { allows_rounded: true, ..Options::default() }, &[("1.2E+15", "<1.2E+15>")]);
    let untyped =
        [("7|\"7\"|007|+49|12e3|-2.5|x'0a'", "7 | <7> | <007> | <+49> | <12e3> | -2.5 | [10]"), ("1,5", "--decimal…")];
    check_values("", &none, &untyped);
    check_values("", &with(Decimal::Comma), &[("1,5|1,2,3", "1.5 | <1,2,3>")]);
}

#[test]
fn a_late_decimal_comma_does_not_change_what_a_point_means() {
    let file = |rows_between| format!("n,v\n1,1.234\n{}3,\"1,5\"\n4,1.234\n", "2,7\n".repeat(rows_between));
    let early = file(0);
    let late = file(1_000);
    let cases =
        [(&*early, "1 1234 | 3 1.5 | 4 1234"), (&*late, "line 1003, column 2 (v)…not a number with a decimal point")];
    check(Format::Csv, "n INTEGER, v REAL", &Options::default(), &cases);
}

#[test]
fn a_date_keeps_its_last_space_through_an_export() {
    let columns = table("d DATE");
    let date = Value::Text("2024-01-31 10:00 ".to_owned());
    for format in [Format::Csv, Format::JsonLines] {
        let file = written(&columns, &[vec![date.clone()]], Style { format, is_exact: false, has_bom: false });
        let options = Options { guards: Some(Guards::Remove), ..Options::default() };
        assert_eq!(rows(&file[..], format, &columns, &options).unwrap(), [[Some(date.clone())]]);
    }
}

#[test]
fn a_date_with_two_meanings_needs_a_flag_or_another_date_of_its_column() {
    let with =
        |name: Option<&str>, order| Options { dates: vec![(name.map(str::to_owned), order)], ..Options::default() };
    let dates = [
        ("01/02/2024", "\"01/02/2024\" is ambiguous: it may be 2024-02-01 or 2024-01-02…--dates day-first"),
        ("01.02.2024|13.02.2024 07:05", "<2024-02-01> | <2024-02-13 07:05:00>"),
        ("1/2/2024 12:30 AM|2/29/2024 3:04:05 PM", "<2024-01-02 00:30:00> | <2024-02-29 15:04:05>"),
        ("2024/2/1|1-Feb-2024|February 1, 2024", "<2024-02-01> | <2024-02-01> | <2024-02-01>"),
        ("2024-02-01T10:00:00+01:00|1706745600", "<2024-02-01T10:00:00+01:00> | 1706745600"),
        ("13/2/2024|2/13/2024", "line 3…not a date with the day first"),
        ("45323", "a spreadsheet's form of 2024-02-01…--dates serial"),
        ("13/2/24", "two digits…--dates"),
        ("2023-02-29", "is not a date…--dates keep"),
    ];
    check_values("DATETIME", &Options::default(), &dates);
    let texts = [
        ("13/02/2024", "is ambiguous…--dates keep"),
        ("01/02/2024|soon", "<01/02/2024> | <soon>"),
        ("1.2.10", "<1.2.10>"),
    ];
    check_values("TEXT", &Options::default(), &texts);
    for declared in ["TEXT", "DATE"] {
        check_values(declared, &with(None, DateOrder::DayFirst), &[("1/2/29|1/2/30", "<2029-02-01> | <1930-02-01>")]);
        check_values(
            declared,
            &with(None, DateOrder::MonthFirst),
            &[("1/2/2024", "<2024-01-02>"), ("13/2/2024", "--dates says…")],
        );
        check_values(declared, &with(None, DateOrder::Keep), &[("1/2/2024|soon", "<1/2/2024> | <soon>")]);
    }
    check_values("DATE", &with(None, DateOrder::Serial), &[("32905|45351,75", "<1990-02-01> | <2024-02-29 18:00:00>")]);
    check_values("TEXT", &with(Some("V"), DateOrder::DayFirst), &[("1/2/2024|soon", "<2024-02-01> | <soon>")]);
}

#[test]
fn json_lines_keep_every_digit_and_name_their_mistakes() {
    let deep = format!("{{\"t\":{}", "[".repeat(100_000));
    let cases = [
        (
            "\u{feff}{\"N\": 9007199254740993, \"t\": 1.50}\r\n\r\n{}",
            "9007199254740993 <1.50> DEFAULT | DEFAULT DEFAULT DEFAULT",
        ),
        (r#"{"n":true,"t":"\ud83e\udd80\/\n","a":{"k": [1, null]}}"#, "1 <🦀/\n> <{\"k\": [1, null]}>"),
        (r#"{"n":"12","t":"'=1","a":{"text":"x"}}"#, "12 <'=1> <{\"text\":\"x\"}>"),
        ("{}\n{\"n\":\"x\"}", "line 2, column n: \"x\" is not a number…"),
        (r#"{"a":18446744073709551615}"#, "line 1, column a: …does not fit"),
        (r#"{"n":[1]}"#, "column n: …not a number"),
        (r#"{"m":1}"#, "column m: the table has no column…"),
        (r#"{"n":1,"N":2}"#, "two values…"),
        (r#"{"t":"é" "n":1}"#, "expected , or } at character 10…"),
        (r#"{"t":"\ud83e"}"#, "half of a surrogate pair…"),
        (r#"{"n":01}"#, "expected , or }…"),
        (r#"[{"n":1}]"#, "expected { at character 1…jq -c"),
        (&deep, "fewer levels…"),
    ];
    for (file, expected) in cases {
        check(Format::JsonLines, "n INTEGER, t TEXT, a", &Options::default(), &[(file, expected)]);
    }
}

/// The notes about a file of CSV that can be read.
fn notes(file: &str, definition: &str, options: &Options) -> String {
    let mut reader = Reader::new(file.as_bytes(), Format::Csv, &table(definition), options).unwrap();
    while reader.next_row().unwrap().is_some() {}
    reader.notes().join("\n")
}

#[test]
fn what_postgresql_and_mysql_write_is_read() {
    let plain = Options::default();
    let columns = "n INTEGER, t TEXT";
    let quoting = |has_quotes, has_escapes| Options {
        quoting: Some(QuotingRules { has_quotes, has_escapes }),
        ..Options::default()
    };
    let escaped = "n\tt\n\\N\ta\\tb\\\\N\n2\t\\\\N\n3\t\n";
    let inches = "t\tn\n\"a\t1\nb\t2\n12\"\t3\n";
    check(
        Format::Csv,
        columns,
        &plain,
        &[
            ("n\tt\n\\N\ta\n", "NULL <a>"),
            (escaped, "is ambiguous…--quoting backslash"),
            (inches, "a quote is ambiguous…--quoting none"),
            ("n,t\nNULL,NULL\n", "is ambiguous…--null NULL"),
        ],
    );
    check(Format::Csv, columns, &quoting(false, true), &[(escaped, "NULL <a\tb\\N> | 2 <\\N> | 3 <>")]);
    check(Format::Csv, columns, &quoting(false, false), &[(inches, "<\"a> 1 | <b> 2 | <12\"> 3")]);
    check(Format::Csv, columns, &quoting(true, true), &[("n,t\n1,\"a,\\\"b\"\n\\N,\\N\n", "1 <a,\"b> | NULL NULL")]);
    check_values("BOOLEAN", &plain, &[("t|f|yes|No|y|N", "1 | 0 | 1 | 0 | 1 | 0")]);
    check_values("BYTEA", &plain, &[("\\x00ff", "[0, 255]")]);
    check(
        Format::Csv,
        columns,
        &plain,
        &[
            ("n,t\n\"1,200\",a\n", "1200 <a>"),
            ("n;t\n1,200;a\n", "is ambiguous…--decimal"),
            ("n,t\n\\N,\"a\\\\b\"\n", "is ambiguous…--quoting both"),
        ],
    );
    let dump = Options { lacks_header: true, ..quoting(true, true) };
    check(
        Format::Csv,
        "a TEXT, b TEXT",
        &dump,
        &[
            ("x\ty\n\t\n \tl1\r\\\nl2\r\n", "<x> <y> | <> <> | < > <l1\r\nl2\r>"),
            ("x\ty\r\nz\t\r\n", "<x> <y> | <z> <>"),
        ],
    );
    check(
        Format::Csv,
        "n INTEGER, g INTEGER*, t TEXT, b BLOB",
        &dump,
        &[("\"1\",\"2\",\"\",\"1.5\"\n", "1 <> [49, 46, 53]")],
    );
    check_values(
        "TIMESTAMP",
        &plain,
        &[
            (
                "2024-01-31 13:45:00+00|2024-01-31T14:45:00.5-0130",
                "<2024-01-31 13:45:00+00:00> | <2024-01-31T14:45:00.5-01:30>",
            ),
            ("2024-01-31 25:61", "line 2…25:61"),
        ],
    );
}

#[test]
fn no_value_changes_without_a_word() {
    let day_first = Options { dates: vec![(None, DateOrder::DayFirst)], ..Options::default() };
    check(
        Format::Csv,
        "day DATE, code TEXT",
        &day_first,
        &[("day,code\n01/02/2024,20-11-45\n", "(code)…is ambiguous…COLUMN=keep")],
    );
    check_values("UUID", &Options::default(), &[("\"0001\"", "would store…as 1…--exact")]);
    for (file, definition, expected) in [
        ("v\nNULL\n", "v TEXT", "stayed a text"),
        ("v,w\n,\na,b\n", "v TEXT, w TEXT", "without any value are left out: 1"),
        ("v\n2024-01-31 13:45+01\n", "v DATETIME", "got an offset"),
        ("v\tw\na\\nb\tb\n", "v TEXT, w TEXT", "kept its backslashes"),
    ] {
        let notes = notes(file, definition, &Options::default());
        assert!(notes.contains(expected), "{file:?}: {notes}");
    }
    assert_eq!(notes(CLEAN, GUESTS, &Options::default()), "");
    check(
        Format::JsonLines,
        "v TEXT",
        &Options { is_exact: true, ..Options::default() },
        &[
            (r#"{"v":{"blob":"cafe"}}"#, r#"<{"blob":"cafe"}>"#),
            (r#"{"v":NaN}"#, "JSON has no NaN…null"),
            (r#"{"v":"\ud83d"}"#, "half of a surrogate pair…emoji"),
        ],
    );
}

#[test]
fn a_text_changes_only_if_an_option_asks_for_it() {
    let plain = Options::default();
    let guards = |guards| Options { guards: Some(guards), ..Options::default() };
    for declared in ["TEXT", ""] {
        let cases = [
            ("'@ada", "line 2…is ambiguous…--guards remove…--guards keep"),
            ("\\N", "line 2…is ambiguous…--null '\\N'"),
            ("'tis|+49 30 1|=)|\"\\N\"", "<'tis> | <+49 30 1> | <=)> | <\\N>"),
        ];
        check_values(declared, &plain, &cases);
        check_values(declared, &guards(Guards::Remove), &[("'@ada|''=1|'tis", "<@ada> | <'=1> | <'tis>")]);
        check_values(declared, &guards(Guards::Keep), &[("'@ada|''=1", "<'@ada> | <''=1>")]);
        check_values(declared, &Options { nulls: vec!["\\N".to_owned()], ..Options::default() }, &[("\\N", "NULL")]);
    }
    check_values("INTEGER", &plain, &[("'n/a", "is ambiguous…--guards")]);
    check_values("INTEGER", &guards(Guards::Keep), &[("'n/a", "is not a number…")]);
    check_values("TEXT", &plain, &[("x'00'", "<x'00'>")]);
    check_values("STRING", &plain, &[("1.10", "would store…as 1.1…--decimal point"), ("1.5", "1.5")]);
    check_values("STRING", &Options { decimal: Some(Decimal::Point), ..Options::default() }, &[("1.10", "1.1")]);
    let files = [
        // Other programs quote all texts too, so that does not show an export.
        ("\"v\",\"w\"\n\"'=1\",\"b\"\n", "is ambiguous…--guards"),
        ("v\tw\n\"a\"\tb\n", "line 2, column 1 (v)…ambiguous…--quoting csv…--quoting none"),
    ];
    check(Format::Csv, "v TEXT, w TEXT", &plain, &files);
    let lines = [(r#"{"v":{"blob":"cafe"}}"#, "is ambiguous…--exact…$blob"), (r#"{"n":"'a"}"#, "is not a number…")];
    check(Format::JsonLines, "v TEXT, n INTEGER", &plain, &lines);
}

#[test]
fn a_number_loses_digits_only_if_an_option_allows_it() {
    const LONG: &str = "12345678901234567.89";
    const REFUSED: &str = "would be rounded…--allow-rounded";
    let plain = Options::default();
    // NumPy writes 0.1 with 19 digits.
    let kept =
        ("1.000000000000000056e-01|0.30000000000000004|19.9900000000000000000", "0.1 | 0.30000000000000004 | 19.99");
    for declared in ["DECIMAL", "REAL"] {
        check_values(declared, &plain, &[(LONG, REFUSED), ("1e-400", REFUSED), ("1e400", REFUSED), kept]);
    }
    check_values("DECIMAL", &plain, &[("99999999999999.99", REFUSED)]);
    check(Format::Csv, "v DECIMAL", &plain, &[(&format!("\"v\"\n{LONG}\n"), REFUSED)]);
    check(Format::JsonLines, "v DECIMAL", &plain, &[(&format!("{{\"v\":{LONG}}}"), REFUSED)]);
    let rounding = Options { allows_rounded: true, ..Options::default() };
    assert!(notes(&format!("v\n{LONG}\n"), "v DECIMAL", &rounding).contains("has other digits"));
}

#[test]
fn the_empty_text_of_a_database_that_quotes_its_numbers_needs_a_decision() {
    let file = "n,t\n\"1\",\"\"\n";
    let null = Options { nulls: vec![String::new()], ..Options::default() };
    let exact = Options { is_exact: true, ..Options::default() };
    for (options, expected) in
        [(Options::default(), "column 2 (t)…is ambiguous…--null ''…--exact"), (null, "1 NULL"), (exact, "<1> <>")]
    {
        check(Format::Csv, "n INTEGER, t TEXT", &options, &[(file, expected)]);
    }
    check(Format::Csv, "n INTEGER, t TEXT!", &Options::default(), &[(file, "1 <>")]);
}

#[test]
fn no_row_is_left_out_as_a_title() {
    const REFUSED: &str = "line 1: this may be a header or a row…--no-header";
    let cases = [
        ("id,name\n1,ada\n2,bob\nid,name,email\n3,cy,c@x\n", "line 1: …line 4 fits best as the header"),
        ("id;name\n1;ada\nid,name,email\n3,cy,c@x\n", REFUSED),
        ("id,nmae\n1,ada\nid,name\n3,cy\n", REFUSED),
        ("1,ada\nid,name\n3,cy\n", REFUSED),
        ("ada\nname\ncy\n", REFUSED),
        ("ada\nbob\n\nname\ncy\n", REFUSED),
        ("Oslo report,\n,\nid,name\n3,cy\n", "3 <cy>"),
        ("Oslo report\n\nname\ncy\n", "<cy>"),
        ("# Exported: May 1, 2024\n# Source: Oslo\nid,name\n3,cy\n", "3 <cy>"),
        ("# Exported: 2024-05-01\n# Source: Oslo\nname\ncy\n", "<cy>"),
    ];
    check(Format::Csv, "id INTEGER, name TEXT, email TEXT", &Options::default(), &cases);
}

#[test]
fn a_renamed_name_must_be_in_the_file() {
    let without = |name: &str| Options { renames: vec![(name.to_owned(), String::new())], ..Options::default() };
    let right = without("U");
    let wrong = without("uu");
    let csv = "id,u\n1,stale\n";
    check(Format::Csv, "id INTEGER, u TEXT", &right, &[(csv, "1")]);
    check(Format::Csv, "id INTEGER, u TEXT", &wrong, &[(csv, "line 1: --column names \"uu\"…not in the header")]);
    let sparse = format!("{}bad\n{{\"u\":1}}\n", "{\"id\":1}\n".repeat(5_000));
    assert_eq!(right.absent_key(sparse.as_bytes()).unwrap(), None);
    assert_eq!(wrong.absent_key(sparse.as_bytes()).unwrap(), Some("uu"));
    assert_eq!(wrong.absent_key(io::empty()).unwrap(), None);
}

#[test]
fn a_quoted_header_alone_does_not_make_a_file_an_export() {
    let cases = [
        ("\"a\",\"b\"\nChris,Null\nAnn,NULL\nBo,x'41'\n", "<Chris> <Null> | <Ann> <NULL> | <Bo> <x'41'>"),
        ("\"a\",\"b\"\n\"Chris\",null\n", "null is ambiguous…--null null"),
        ("\"a\",\"b\"\n\"Ann\",2024-01-01\nNULL,2024-01-02\n", "NULL is ambiguous…--null NULL"),
        ("\"a\",\"b\"\n\"Chris\",\\N\n", "is ambiguous…--null"),
        ("\"a\",\"b\"\nNULL,\n\"Bo\",x'41'\n", "NULL NULL | <Bo> [65]"),
    ];
    check(Format::Csv, "a TEXT, b TEXT", &Options::default(), &cases);
    let late = format!("\"a\"\n{}Null\n", "\"x\"\n".repeat(1_000));
    check(Format::Csv, "a TEXT", &Options::default(), &[(&late, "Null is ambiguous…")]);
}

#[test]
fn a_text_keeps_its_line_ends() {
    let cases = [("v,w\r\n\"a\r\nb\",\"a\nb\rc\"\r\n", "<a\r\nb> <a\nb\rc>"), ("v\tw\r\"a\rb\"\tc\r", "<a\rb> <c>")];
    check(Format::Csv, "v TEXT, w TEXT", &Options::default(), &cases);
}

#[test]
fn whitespace_in_a_column_of_texts_is_a_row() {
    let cases = [
        ("v\r\na\r\n \r\n\r\n\t\r\n\u{1a}", "<a> | < > | <\t>"),
        ("v,w\n ,\u{a0}\n \n,\n", "< > <\u{a0}>"),
        ("\"n\",\"v\"\n\"1\",\"a\"\n\"\",\" \"\n", "1 <a> | NULL < >"),
        ("n\n1\n \n2\n", "1 | 2"),
    ];
    check(Format::Csv, "n INTEGER, v TEXT, w TEXT", &Options::default(), &cases);
}

#[test]
fn a_byte_order_mark_in_a_row_is_a_character_unless_a_header_follows() {
    const REPEATED: &str = "line 3: the row has the names of the columns…";
    let cases = [
        ("\u{feff}v,w\n\u{feff}x,y\n", "<\u{feff}x> <y>"),
        ("\u{feff}v,w\na,b\n\u{feff}v,w\n", REPEATED),
        ("\u{feff}\"v\",\"w\"\n\"a\",\"b\"\n\u{feff}\"v\",\"w\"\n", REPEATED),
        ("\u{feff}v\na\n\u{feff}v\n", REPEATED),
    ];
    check(Format::Csv, "v TEXT, w TEXT", &Options::default(), &cases);
}

#[test]
fn a_text_loses_only_the_padding_of_its_header() {
    let cases = [
        ("u, v\n a, b\nb,c\n", "< a> <b> | <b> <c>"),
        ("u,   v, w\na,   b, c\n", "<a> <b> <c>"),
        ("\"u\", \"v\"\n\"a\",   \" b\"\n", "<a> < b>"),
        ("u, v\na,   indented\n", "spaces are ambiguous…quotes around"),
    ];
    check(Format::Csv, "u TEXT, v TEXT, w TEXT", &Options::default(), &cases);
}

#[test]
fn an_integer_is_rounded_to_a_real_only_if_an_option_allows_it() {
    const REFUSED: &str = "would be rounded…--allow-rounded";
    let plain = Options::default();
    let exact = Options { is_exact: true, ..Options::default() };
    let rounding = Options { allows_rounded: true, ..Options::default() };
    for long in ["9007199254740993", "-1234567890123456789", "9223372036854775807", "9007199254740993.0"] {
        for options in [&plain, &exact] {
            check_values("REAL", options, &[(long, REFUSED)]);
            check(Format::JsonLines, "v REAL", options, &[(&format!("{{\"v\":{long}}}"), REFUSED)]);
        }
        assert!(notes(&format!("v\n{long}\n"), "v REAL", &rounding).contains("has other digits"));
    }
    check_values("REAL", &plain, &[("9007199254740992|1152921504606846976", "9007199254740992 | 1152921504606846976")]);
    check_values("NUMERIC", &plain, &[("9007199254740993", "9007199254740993")]);
}

fn written(columns: &[Column], rows: &[Vec<Value>], style: Style) -> Vec<u8> {
    let columns: Vec<_> = columns.iter().map(|column| (column.name.clone(), column.kind)).collect();
    let mut writer = Writer::new(Vec::new(), style, &columns).unwrap();
    for row in rows {
        writer.row(&row.iter().map(ValueRef::from).collect::<Vec<_>>()).unwrap();
    }
    writer.into_inner()
}

#[test]
fn the_written_forms_are_the_documented_ones() {
    let text = |text: &str| Value::Text(text.to_owned());
    let rows = [
        vec![Value::Integer(-7), text("=1+\"1\"")],
        vec![Value::Real(1.5), text("'@a")],
        vec![text("n/a"), text("")],
        vec![Value::Real(f64::NEG_INFINITY), Value::Blob(vec![10, 255])],
        vec![Value::Null, Value::Null],
    ];
    let file = |format, has_bom| written(&table("n INT, =t TEXT"), &rows, Style { format, is_exact: false, has_bom });
    let csv = "\u{feff}\"n\",\"'=t\"\n-7,\"'=1+\"\"1\"\"\"\n1.5e0,\"''@a\"\n\"'n/a\",\"\"\n-9e999,x'0aff'\nNULL,\n";
    assert_eq!(String::from_utf8(file(Format::Csv, true)).unwrap(), csv);
    let lines = r#"{"n":-7,"=t":"=1+\"1\""}
{"n":1.5e0,"=t":"'@a"}
{"n":{"text":"n/a"},"=t":""}
{"n":{"real":"-inf"},"=t":{"$blob":"0aff"}}
{"n":null,"=t":null}
"#;
    assert_eq!(String::from_utf8(file(Format::JsonLines, false)).unwrap(), lines);
}

/// Texts are made of these.
const PIECES: [&str; 40] = [
    "",
    " ",
    "\t",
    "\n",
    "\r",
    "\r\n",
    "\"",
    "'",
    ",",
    ";",
    "=",
    "+",
    "-",
    "@",
    "＝",
    "\\",
    "\0",
    "\u{1a}",
    "\u{feff}",
    "\u{fffd}",
    "🦀",
    "a",
    "c0",
    "c1",
    "NULL",
    "\\N",
    "true",
    "inf",
    "0",
    "007",
    "1.234",
    "1,5",
    "1.23E+15",
    "x'00'",
    "01/02/2024",
    "2024-02-01",
    " 10:00",
    "sep=;",
    "{\"blob\":\"00\"}",
    "e",
];

/// SplitMix64.
struct SeededRandom(u64);

impl SeededRandom {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[(self.next() % from.len() as u64) as usize]
    }

    fn text(&mut self, pieces_max: u64) -> String {
        (0..self.next() % (pieces_max + 1)).map(|_| self.pick(&PIECES)).collect()
    }

    /// A value that SQLite can have in such a column: it converts numbers to texts, or the reverse, and has no NaN.
    fn value(&mut self, kind: Kind) -> Value {
        let bits = self.next();
        match self.next() % 8 {
            0 => Value::Null,
            1 => Value::Blob(bits.to_le_bytes()[..(bits % 4) as usize].to_vec()),
            2 if kind != Kind::Text => {
                let integer = self.pick(&[0, -1, i64::MIN, i64::MAX, bits.cast_signed()]);
                if kind == Kind::Real { Value::Real(integer as f64) } else { Value::Integer(integer) }
            }
            3 if kind != Kind::Text && !f64::from_bits(bits).is_nan() => {
                let reals =
                    [-0.0, 1.0, 1.234, 1.23e15, 1e16, 5e-324, f64::INFINITY, f64::NEG_INFINITY, f64::from_bits(bits)];
                Value::Real(self.pick(&reals))
            }
            _ => Value::Text(self.text(3)),
        }
    }
}

#[test]
fn whatever_is_written_is_read_back() {
    for seed in 0..3_000 {
        let mut random = SeededRandom(seed);
        let kinds = [Kind::Integer, Kind::Real, Kind::Numeric, Kind::Date, Kind::Text, Kind::Any];
        let columns: Vec<Column> = (0..=random.next() % 3)
            .map(|at| Column {
                name: format!("{}c{at}", random.text(1).replace('\0', "")),
                kind: random.pick(&kinds),
                ..Column::default()
            })
            .collect();
        let rows_of = |random: &mut SeededRandom| columns.iter().map(|column| random.value(column.kind)).collect();
        let given: Vec<Vec<Value>> = (0..random.next() % 6).map(|_| rows_of(&mut random)).collect();
        let expected: Vec<Vec<_>> = given.iter().map(|row| row.iter().cloned().map(Some).collect()).collect();
        for (format, is_exact) in
            [Format::Csv, Format::JsonLines].into_iter().flat_map(|one| [(one, false), (one, true)])
        {
            let file = written(&columns, &given, Style { format, is_exact, has_bom: seed % 2 == 0 });
            let options = Options { is_exact, guards: Some(Guards::Remove), ..Options::default() };
            let read = rows(&file[..], format, &columns, &options);
            // Unlike `==`, the text tells 0.0 from -0.0.
            let read = format!("{read:?}");
            let file = String::from_utf8_lossy(&file);
            assert_eq!(read, format!("Ok({expected:?})"), "seed {seed}, exact: {is_exact}, {columns:?}\n{file}");
        }
    }
}

#[test]
fn no_input_panics() {
    let columns = table("c0 INT, c1 DATE, a, e TEXT");
    for seed in 0..3_000 {
        let mut random = SeededRandom(seed);
        let (start, format) =
            random.pick(&[("c0,c1,a\n", Format::Csv), ("", Format::Csv), ("{\"c1\":\"", Format::JsonLines)]);
        let mut file = format!("{start}{}", random.text(30)).into_bytes();
        file.truncate(file.len().saturating_sub(random.pick(&[0, 1])));
        let Ok(mut reader) = Reader::new(&file[..], format, &columns, &Options::default()) else { continue };
        assert!(
            std::iter::from_fn(|| reader.next_row().transpose()).take(file.len() + 1).count() <= file.len(),
            "{seed}"
        );
    }
}
