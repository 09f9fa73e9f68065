//! Compares the replacements of SQL functions with SQLite's originals.

use proptest::prelude::*;
use rusqlite::{
    limits::Limit,
    types::{Value, ValueRef},
};

use super::*;
use crate::stamp::Stamp;

/// A connection with the replacements, and one without.
struct ConnectionPair {
    ours: Connection,
    original: Connection,
}

impl ConnectionPair {
    fn new() -> ConnectionPair {
        let ours = Connection::open_in_memory().unwrap();
        let call = Arc::new(GuestCall::default());
        install(&ours, &call).unwrap();
        call.meter.begin(i64::MAX, VALUE_BYTES);
        call.entry.begin(&Stamp { time_us: TIME_US, entropy: (1, 2) });
        let original = Connection::open_in_memory().unwrap();
        // `format('%4444444f')` is as long as it says.
        original.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES).unwrap();
        ConnectionPair { ours, original }
    }

    fn both(&self, sql: &str, arguments: &[Value]) -> [Result<Value, String>; 2] {
        [&self.ours, &self.original].map(|conn| {
            let get = || conn.query_row(sql, rusqlite::params_from_iter(arguments), |row| row.get_ref(0).map(bytes));
            get().map_err(|e| e.to_string())
        })
    }

    fn assert_same(&self, sql: &str, arguments: &[Value]) -> Result<(), TestCaseError> {
        let [ours, original] = self.both(sql, arguments);
        prop_assert_eq!(ours, original, "{} {:?}", sql, arguments);
        Ok(())
    }
}

/// Maximum length of a value, in bytes.
const VALUE_BYTES: i32 = 1_000_000;

/// 2023-11-14 22:13:20.5
const TIME_US: u64 = 1_700_000_000_500_000;

/// The bytes of a text, which may be invalid UTF-8.
fn bytes(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Text(text) => Value::Text(text.iter().map(|byte| char::from(*byte)).collect()),
        other => other.try_into().unwrap(),
    }
}

/// Values made of few characters, so that they often match each other. Some blobs are not valid UTF-8.
fn value() -> impl Strategy<Value = Value> {
    let few = prop::sample::select(vec![
        "a", "b", "A", "é", "É", "%", "_", "*", "?", "[", "]", "^", "-", "\\", "\u{0}", "€", "'", "\"", "4", "f", " ",
    ]);
    let text = prop::collection::vec(few, 0..12).prop_map(|parts| parts.concat());
    let some_bytes =
        prop::sample::select(vec![b'a', 0xc3, 0xa9, 0x80, 0xff, 0xe2, 0x82, 0xac, 0xf0, 0, b'%', b'*', 0xc0]);
    prop_oneof![
        8 => text.prop_map(Value::Text),
        3 => prop::collection::vec(some_bytes, 0..8).prop_map(Value::Blob),
        1 => Just(Value::Null),
        1 => any::<i64>().prop_map(Value::Integer),
        1 => (-30..30_i64).prop_map(Value::Integer),
        1 => (-1e6..1e6_f64).prop_map(Value::Real),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn text_functions_answer_as_sqlite_does(a in value(), b in value(), c in value()) {
        thread_local!(static PAIR: ConnectionPair = ConnectionPair::new());
        PAIR.with(|pair| -> Result<(), TestCaseError> {
            // From a blob that looks like JSONB but is not, SQLite makes broken JSONB; the replacement reports an
            // error.
            let has_blobs = [&a, &b].iter().any(|value| matches!(value, Value::Blob(_)));
            let [one, two, three] = [vec![a.clone()], vec![a.clone(), b.clone()], vec![a, b, c]];
            for sql in ["SELECT trim(?)", "SELECT ltrim(?)", "SELECT rtrim(?)", "SELECT hex(unhex(?))"] {
                pair.assert_same(sql, &one)?;
            }
            for sql in [
                "SELECT trim(?, ?)", "SELECT ltrim(?, ?)", "SELECT rtrim(?, ?)", "SELECT instr(?, ?)", "SELECT ? LIKE ?",
                "SELECT ? GLOB ?", "SELECT typeof(trim(?, ?))", "SELECT hex(unhex(?, ?))", "SELECT char(?, ?)",
                "SELECT printf('%d %5.2f %s %q %c %.*s|', ?1, ?2, ?1, ?2, ?1, 3, ?2)", "SELECT format(?, ?)",
            ] {
                pair.assert_same(sql, &two)?;
            }
            for sql in [
                "SELECT json_group_array(column1) FROM (VALUES (?), (?), (1.5), (json('[1]')))",
                "SELECT hex(jsonb_group_array(column1)) FROM (VALUES (?), (?))",
                "SELECT json_group_object(column1, 1) FROM (VALUES (?), (?))",
                "SELECT group_concat(g) FROM (SELECT json_group_array(column1) OVER (ROWS 1 PRECEDING) g FROM (VALUES (?), (?), (3)))",
                "SELECT group_concat(g) FROM (SELECT json_group_object(column1, 2) OVER (ROWS 1 PRECEDING) g FROM (VALUES (?), (?), (NULL)))",
            ] {
                if !has_blobs {
                    pair.assert_same(sql, &two)?;
                }
            }
            for sql in ["SELECT replace(?, ?, ?)", "SELECT ? LIKE ? ESCAPE ?", "SELECT like(?, ?, ?)"] {
                pair.assert_same(sql, &three)?;
            }
            Ok(())
        })?;
    }

    #[test]
    fn json_functions_with_many_paths_answer_as_sqlite_does(
        json in json(), paths in prop::collection::vec(path(), 3), value in value(), more in json(),
    ) {
        thread_local!(static PAIR: ConnectionPair = ConnectionPair::new());
        PAIR.with(|pair| -> Result<(), TestCaseError> {
            let value = if matches!(value, Value::Blob(_)) { Value::Null } else { value };
            let mut arguments = vec![Value::Text(json), value, Value::Text(more)];
            arguments.extend(paths.into_iter().map(Value::Text));
            for name in ["set", "insert", "replace", "array_insert"] {
                pair.assert_same(&format!("SELECT json_{name}(?1, ?4, ?2, ?5, json(?3)), ?6"), &arguments)?;
                pair.assert_same(&format!("SELECT json_array(json_{name}(?1, ?4, json(?3), ?5, ?2, ?6, json_array(?2)), ?2)"), &arguments)?;
                pair.assert_same(&format!("SELECT hex(jsonb_{name}(?1, ?4, ?2, ?5, jsonb(?3))), ?6"), &arguments)?;
                pair.assert_same(&format!("SELECT json_{name}(?1, ?4, ?2, ?5), ?3, ?6"), &arguments)?;
            }
            for name in ["extract", "remove"] {
                pair.assert_same(&format!("SELECT json_array(json_{name}(?1, ?4, ?5, ?6), ?2), ?3"), &arguments)?;
                pair.assert_same(&format!("SELECT typeof(json_{name}(?1, ?4, ?5, ?6)), ?2, ?3"), &arguments)?;
                pair.assert_same(&format!("SELECT hex(jsonb_{name}(jsonb(?1), ?4, ?5, ?6)), ?2, ?3"), &arguments)?;
            }
            Ok(())
        })?;
    }

    #[test]
    fn json_pretty_answers_as_sqlite_does(json in json(), indent in value()) {
        thread_local!(static PAIR: ConnectionPair = ConnectionPair::new());
        PAIR.with(|pair| -> Result<(), TestCaseError> {
            let arguments = [Value::Text(json), indent];
            pair.assert_same("SELECT json_pretty(?1), ?2", &arguments)?;
            pair.assert_same("SELECT json_pretty(?1, ?2)", &arguments)?;
            pair.assert_same("SELECT json_array(json_pretty(?1, ?2))", &arguments)?;
            pair.assert_same("SELECT json_pretty(json_array(json(?1), json_object('a', json(?1)))), ?2", &arguments)?;
            pair.assert_same("SELECT json_pretty(jsonb(?1), ?2)", &arguments)
        })?;
    }

    /// SQLite refuses functions that ask for the time or the time zone in a generated column. No call that reaches
    /// SQLite may do so.
    #[test]
    fn dates_are_sqlites_own_and_never_ask_the_host(time in time(), modifiers in prop::collection::vec(modifier(), 0..4)) {
        thread_local!(static PAIR: ConnectionPair = ConnectionPair::new());
        let literal = |text: &str| format!("'{}'", text.replace('\'', "''"));
        let list = std::iter::once(&time).chain(&modifiers).map(|text| literal(text)).collect::<Vec<_>>().join(", ");
        PAIR.with(|pair| -> Result<(), TestCaseError> {
            for name in ["date", "time", "datetime", "julianday", "unixepoch", "strftime"] {
                let format = if name == "strftime" { "'%d %e %f %F %G %g %H %I %j %J %k %l %m %M %p %P %R %s %S %T %U %u %V %w %W %Y %%', " } else { "" };
                let call = format!("{name}({format}{list})");
                let ours = pair.ours.query_row(format!("SELECT {call}"), [], |row| row.get::<_, Value>(0)).unwrap();
                // The original's result, or an error if the original would have to ask the host.
                let pure = (|| {
                    pair.original.execute_batch(format!("DROP TABLE IF EXISTS g; CREATE TABLE g(x, y AS ({call})); INSERT INTO g(x) VALUES (1)"))?;
                    pair.original.query_row("SELECT y FROM g", [], |row| row.get::<_, Value>(0))
                })();
                match pure {
                    Ok(original) => prop_assert_eq!(ours, original, "{}", call),
                    Err(e) => {
                        prop_assert!(e.to_string().contains("non-deterministic"), "{}: {}", call, e);
                        let lower = time.to_lowercase();
                        prop_assert!(["now", "subsec", "subsecond"].contains(&lower.as_str()), "{}: {}", call, e);
                        // The same call with the entry's time as a literal.
                        let written = call.replacen(&literal(&time), "'2023-11-14 22:13:20.500'", 1);
                        let shown = pair.original.query_row(
                            format!("SELECT {}", if lower == "now" { written } else { format!("{}, 'subsec')", &written[..written.len() - 1]) }),
                            [],
                            |row| row.get::<_, Value>(0),
                        );
                        prop_assert_eq!(ours, shown.unwrap(), "{}", call);
                    }
                }
            }
            Ok(())
        })?;
    }
}

/// JSON texts: some in SQLite's extended syntax, some broken.
fn json() -> impl Strategy<Value = String> {
    let known = [
        "{\"a\":1,\"b\":[1,2,{\"c\":null}]}",
        "[1, 2.50, 1e3, -0, \"x\\u0041\\n\", true, [], {}]",
        "{a:0x1F, b:+1, 'c':[.5, NaN, Infinity,]}",
        "{\"a\":{\"a\":{\"a\":\"\u{e9}\"}},\"b\":\"it's\"}",
        " [ [ 1 , 2 ] , [ 3 ] ] ",
        "\"a\"",
        "null",
        "7",
        "{",
        "",
        "[1,2",
    ];
    prop::sample::select(known.to_vec()).prop_map(str::to_owned)
}

fn path() -> impl Strategy<Value = String> {
    let known = [
        "$", "$.a", "$.b", "$.b[0]", "$.b[2].c", "$[0]", "$[#]", "$[#-1]", "$[4]", "$.a.a.a", "$.c[1]", "$.new", "$[",
        "a", "",
    ];
    prop::sample::select(known.to_vec()).prop_map(str::to_owned)
}

fn time() -> impl Strategy<Value = String> {
    let known = [
        "now",
        "Now",
        "subsec",
        "SUBSECOND",
        "2000-02-29",
        "2023-11-14 22:13:20.5",
        "12:30",
        "2451545",
        "1700000000.25",
        "-1",
        "",
        "now ",
        "2000-01-01T00:00:00+05:30",
        "9999-12-31 23:59:59.999",
        "-4713-11-24",
        "nonsense",
        "1e10",
    ];
    prop::sample::select(known.to_vec()).prop_map(str::to_owned)
}

fn modifier() -> impl Strategy<Value = String> {
    let known = [
        "+1 day",
        "-1 month",
        "start of month",
        "start of year",
        "weekday 3",
        "auto",
        "unixepoch",
        "julianday",
        "subsec",
        "subsecond",
        "floor",
        "ceiling",
        "+01:30",
        "-0001-02-03",
        "+1.5 hours",
        "now",
        "end of month",
        "x",
        "",
    ];
    prop::sample::select(known.to_vec()).prop_map(str::to_owned)
}

#[test]
fn json_pretty_gives_up_at_the_level_at_which_sqlite_does() {
    let pair = ConnectionPair::new();
    for levels in [998, 999, 1000, 1001] {
        let nested = |inside: &str| Value::Text(format!("{}{inside}{}", "[".repeat(levels), "]".repeat(levels)));
        pair.assert_same("SELECT json_pretty(?1, '')", &[nested("")]).unwrap();
        pair.assert_same("SELECT json_pretty(?1, '')", &[nested("1")]).unwrap();
    }
}

/// The mathematical functions, each once. SQLite is built without them here.
fn mathematical() -> Vec<&'static str> {
    let mut names: Vec<&str> = math::FUNCTIONS.iter().map(|(name, _)| *name).collect();
    names.dedup();
    names
}

#[test]
fn every_function_of_this_sqlite_is_on_one_list() {
    let conn = Connection::open_in_memory().unwrap();
    let mut statement = conn.prepare("SELECT DISTINCT lower(name) FROM pragma_function_list ORDER BY 1").unwrap();
    let names: Vec<String> = statement.query_map([], |row| row.get(0)).unwrap().collect::<Result<_, _>>().unwrap();
    let refused: Vec<&str> = REFUSED.iter().flat_map(|(names, _)| names.iter().copied()).collect();
    let mathematical = mathematical();
    let lists = [PLAIN, METERED, FROM_ENTRY, &refused, &mathematical];
    let mut missing = Vec::new();
    for name in &names {
        match lists.iter().map(|list| list.iter().filter(|known| *known == name).count()).sum::<usize>() {
            0 => missing.push(name),
            1 => {}
            _ => panic!("{name} is listed twice"),
        }
    }
    assert!(missing.is_empty(), "decide whether a module may call these: {missing:?}");
    for name in PLAIN.iter().chain(METERED).chain(FROM_ENTRY) {
        assert!(names.iter().any(|known| known == name), "{name} is offered but does not exist");
    }
}

/// `docs/modules/sql.md` documents the result of each function, or why it is refused.
#[test]
fn the_documentation_names_every_function_in_its_section() {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/modules/sql.md");
    let text = std::fs::read_to_string(path).expect("docs/modules/sql.md");
    let section = |heading: &str| {
        let from = text.split_once(&format!("\n### {heading}\n")).unwrap_or_else(|| panic!("no section {heading}")).1;
        let section = from.split("\n#").next().unwrap_or_default();
        let mut names: Vec<&str> = section
            .split('`')
            .skip(1)
            .step_by(2)
            .filter_map(|code| code.split_once('(').map(|(name, _)| name))
            .collect();
        names.sort_unstable();
        names.dedup();
        names
    };
    let sorted = |list: &[&'static str]| {
        let mut list = list.to_vec();
        list.sort_unstable();
        list
    };
    let refused: Vec<&str> = REFUSED.iter().flat_map(|(names, _)| names.iter().copied()).collect();
    let as_sqlite = [PLAIN, &mathematical()].concat();
    for (heading, list) in [
        ("As SQLite", &as_sqlite[..]),
        ("As SQLite, charged", METERED),
        ("From the entry", FROM_ENTRY),
        ("Refused functions", &refused),
    ] {
        assert_eq!(section(heading), sorted(list), "section {heading} and the list differ");
    }
}

#[test]
fn sqlite_names_a_function_that_it_does_not_have() {
    let conn = Connection::open_in_memory().unwrap();
    let missing = |name: &str| match conn.prepare(format!("SELECT {name}(1)")) {
        Err(rusqlite::Error::SqlInputError { msg, .. }) => msg,
        other => panic!("{other:?}"),
    };
    assert_eq!(missing("nobody_has_it"), format!("{NO_SUCH_FUNCTION}nobody_has_it"));
    assert_eq!(refusal_for_message(&missing("nobody_has_it")), None);
    assert_eq!(refusal_for_message(&format!("{NO_SUCH_FUNCTION}REGEXP")), Some(refusal("REGEXP")));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    /// Texts that are the same up to somewhere, but for their case or the spaces at their end.
    #[test]
    fn collations_order_texts_as_sqlite_does(
        start in 0..70_usize, a in value(), b in value(), letters in prop::sample::select(vec!["aB", "  ", "z\u{0}", "\u{e9}["]),
        spaces in (0..70_usize, 0..70_usize),
    ) {
        thread_local!(static PAIR: ConnectionPair = ConnectionPair::new());
        PAIR.with(|pair| -> Result<(), TestCaseError> {
            let start = letters.repeat(start);
            let [left, right] = [spaces.0, spaces.1].map(|spaces| Value::Text(" ".repeat(spaces)));
            let arguments = [Value::Text(start.to_ascii_uppercase()), Value::Text(start), a, b, left, right];
            for collation in ["NOCASE", "RTRIM"] {
                for (a, b) in [("?1 || ?3", "?2 || ?4"), ("?3 || ?5", "?4 || ?6"), ("?2 || ?3 || ?5", "?2 || ?3 || ?6")] {
                    let sql = format!("SELECT (({a}) < ({b}) COLLATE {collation}) || (({a}) = ({b}) COLLATE {collation}), ?1, ?2, ?3, ?4, ?5, ?6");
                    pair.assert_same(&sql, &arguments)?;
                }
            }
            Ok(())
        })?;
    }
}

#[test]
fn a_format_may_ask_for_more_than_a_value_may_have() {
    let pair = ConnectionPair::new();
    for (format, is_refused) in [("%4444f", false), ("%999000f", false), ("%4444444f", true), ("%444444444f", true)] {
        let [ours, original] = pair.both("SELECT length(format(?))", &[Value::Text(format.to_owned())]);
        assert_eq!((&ours, ours.is_err()), (&original, is_refused), "{format}");
    }
}
