//! A statement first runs with a low limit on the length of values, its reach. No result may show that: a function
//! whose result exceeds the reach must make the statement begin again, and never return NULL or a part instead.

use rusqlite::{Connection, types::ValueRef};
use telegraft_ports::Limits;
use telegraft_sqlite::{Database, SqlEnd, Stamp, StoreError, Value};

/// One row whose values each fit the first reach of 2 KiB, and grow in most functions.
const TABLE: &str = r#"
    CREATE TABLE t(quotes, controls, document, path, form, bytes, width);
    INSERT INTO t VALUES (
      printf('%.750c%.750c', '''', '"'),
      replace(printf('%.1500c', 'x'), 'x', char(1)),
      '{"a":[' || replace(printf('%.500c', 'x'), 'x', '.5,') || '0]}',
      '$.a',
      '%3000s' || replace(printf('%.400c', 'x'), 'x', '%F'),
      zeroblob(1500),
      3000);
    CREATE TABLE three(n);
    INSERT INTO three VALUES (1), (2), (3)"#;

const COLUMNS: [&str; 7] = ["quotes", "controls", "document", "path", "form", "bytes", "width"];

/// Functions whose results come from the entry.
const RANDOM: [&str; 1] = ["randomblob"];

struct Pair {
    plain: Connection,
    database: Database,
    compared_count: usize,
    _folder: tempfile::TempDir,
}

impl Pair {
    fn new() -> Pair {
        let folder = tempfile::tempdir().unwrap();
        let mut database = Database::open_writer(&folder.path().join("db")).unwrap();
        database.host().execute_batch(TABLE).unwrap();
        database.begin().unwrap();
        let plain = Connection::open_in_memory().unwrap();
        plain.execute_batch(TABLE).unwrap();
        let value_bytes = Limits::DEFAULT.value_bytes.try_into().unwrap();
        plain.set_limit(rusqlite::limits::Limit::SQLITE_LIMIT_LENGTH, value_bytes).unwrap();
        Pair { plain, database, compared_count: 0, _folder: folder }
    }

    /// Describes how the first value of a statement differs. The value is compared as a blob, because it may be a text
    /// that is not UTF-8.
    fn difference(&mut self, expression: &str, from: &str) -> Option<String> {
        let sql = format!("SELECT CAST({expression} AS BLOB) FROM {from}");
        self.database.enter_guest(&Limits::DEFAULT.into(), &Stamp::default());
        let ours = self.database.query(&sql, &[]);
        self.database.leave_guest();
        let ours = match ours {
            Ok(rows) => Ok(rows.values.into_iter().last()),
            Err(SqlEnd::Guest(StoreError::Denied(_))) => return None,
            Err(SqlEnd::Guest(_)) => Err(()),
            Err(ended) => return Some(format!("{sql}: {ended:?}")),
        };
        let last_value = || -> rusqlite::Result<Option<Value>> {
            let mut statement = self.plain.prepare(sql.as_str())?;
            let values = statement.query_map([], |row| match row.get_ref(0)? {
                ValueRef::Blob(bytes) => Ok(Value::Blob(bytes.to_vec())),
                _ => Ok(Value::Null),
            })?;
            Ok(values.collect::<Result<Vec<_>, _>>()?.pop())
        };
        let plain = last_value().map_err(drop);
        self.compared_count += 1;
        (ours != plain).then(|| format!("{sql}: {:.60} instead of {:.60}", format!("{ours:?}"), format!("{plain:?}")))
    }

    /// The name of each function, its number of arguments, and whether it is an aggregate or a window function.
    fn functions(&self) -> Vec<(String, i32, bool)> {
        let sql = "SELECT DISTINCT name, narg, type <> 's' FROM pragma_function_list WHERE name GLOB '[a-z]*'";
        let mut statement = self.plain.prepare(sql).unwrap();
        statement.query_map([], |row| row.try_into()).unwrap().map(Result::unwrap).collect()
    }
}

/// Each list of so many columns.
fn argument_lists(count: i32) -> Vec<String> {
    (1..count).fold(COLUMNS.map(str::to_owned).to_vec(), |lists, _| {
        lists.iter().flat_map(|list| COLUMNS.map(|column| format!("{list}, {column}"))).collect()
    })
}

#[test]
fn no_function_shows_the_reach() {
    let mut pair = Pair::new();
    let mut differences = Vec::new();
    for (name, declared_count, is_aggregate) in pair.functions() {
        if RANDOM.contains(&name.as_str()) {
            continue;
        }
        let counts = (1..=3).filter(|count| declared_count < 0 || *count == declared_count);
        for arguments in counts.flat_map(argument_lists) {
            if is_aggregate {
                differences.extend(pair.difference(&format!("{name}({arguments})"), "t, three"));
                let window = format!("{name}({arguments}) OVER (ORDER BY n ROWS 1 PRECEDING)");
                differences.extend(pair.difference(&window, "t, three"));
            } else {
                differences.extend(pair.difference(&format!("{name}({arguments})"), "t"));
            }
        }
    }
    assert!(pair.compared_count > 5_000, "{}", pair.compared_count);
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
}

#[test]
fn no_operator_or_table_function_shows_the_reach() {
    let mut pair = Pair::new();
    for (expression, from) in [
        ("quotes || controls", "t"),
        ("document -> path", "t"),
        ("document ->> path", "t"),
        ("value", "t, json_each(document)"),
        ("max(value)", "t, json_tree(document)"),
        ("fullkey", "t, json_tree(jsonb_object(quotes, 1))"),
        ("count(*)", "(SELECT DISTINCT quotes, controls FROM t)"),
        ("quotes", "t, three ORDER BY controls, document, -n"),
        ("count(*)", "t, three GROUP BY quotes, controls"),
        ("(quotes, controls) IN (SELECT quotes, controls FROM t)", "t"),
    ] {
        assert_eq!(pair.difference(expression, from), None);
    }
    assert_eq!(pair.compared_count, 10);
}
