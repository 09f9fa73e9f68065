//! No statement that a guest may write overflows the stack. The longest chains that the limits allow, and longer ones,
//! which are refused while they are compiled, run on half of the stack that this crate requires.

use telegraft_ports::CallAbort;
use telegraft_sqlite::{Database, STACK_BYTES, SqlEnd, SqlLimits, Stamp};

const LIMITS: SqlLimits = SqlLimits {
    sql_steps: 100_000_000,
    rows: 1000,
    result_bytes: 1 << 20,
    value_bytes: 1 << 20,
    database_bytes: 1 << 30,
};

/// Number of links of the longest chain in the schema.
const LINKS: usize = 1100;

/// Chains of triggers, of cascading foreign keys, of views over views, and of views whose columns use the previous
/// view.
fn schema() -> impl Iterator<Item = String> {
    let first = "CREATE TABLE t0(x); CREATE TABLE f0(x INTEGER PRIMARY KEY); \
                 CREATE VIEW v0 AS SELECT 1 AS x; CREATE VIEW s0 AS SELECT 1 AS x;";
    let links = (1..LINKS).zip(0..).map(|(link, before)| {
        format!(
            "CREATE TABLE t{link}(x); \
             CREATE TRIGGER r{link} AFTER INSERT ON t{link} BEGIN INSERT INTO t{before} VALUES (new.x); END; \
             CREATE TABLE f{link}(x INTEGER PRIMARY KEY REFERENCES f{before} ON DELETE CASCADE); \
             CREATE VIEW v{link} AS SELECT x + 1 AS x FROM v{before} LIMIT 5; \
             CREATE VIEW s{link} AS SELECT (SELECT x FROM s{before}) AS x;"
        )
    });
    // Each chain of triggers ends with a chain of views.
    let last = "CREATE TABLE e(x); CREATE TRIGGER e AFTER INSERT ON t0 BEGIN INSERT INTO e SELECT x FROM v90; END;";
    [first.to_owned()].into_iter().chain(links).chain([last.to_owned()])
}

/// Statements with chains of this length.
fn statements(links: usize) -> Vec<String> {
    let nested = |open: &str, middle: &str, close: &str| open.repeat(links) + middle + &close.repeat(links);
    let joined = |term: &str, by: &str| vec![term; links].join(by);
    // SQLite replaces the name in each level by the expression of the previous level.
    let merged = |open: &str, close: &str| {
        (0..20).fold("v0".to_owned(), |from, _| format!("(SELECT {} AS x FROM {from})", nested(open, "x", close)))
    };
    vec![
        format!("INSERT INTO t{links} VALUES (1)"),
        format!("DELETE FROM f{}", LINKS - 1 - links),
        format!("SELECT x FROM v{links}"),
        format!("SELECT x FROM s{links}"),
        format!("SELECT x FROM v{links} WHERE x IN (SELECT x FROM s{})", links / 2),
        nested("SELECT * FROM (", "SELECT 1", ")"),
        format!("SELECT {}", nested("(SELECT ", "1", ")")),
        format!("SELECT {}", nested("(", "1", ")")),
        format!("SELECT {}", nested("abs(", "1", ")")),
        format!("SELECT {}", nested("-", "1", "")),
        format!("SELECT {}", nested("CASE WHEN 1 THEN ", "1", " END")),
        format!("SELECT {}", nested("EXISTS (SELECT 1 FROM t0 WHERE ", "1", ")")),
        format!("SELECT x FROM {}", merged("~", "")),
        format!("SELECT x FROM {}", merged("abs(", ")")),
        format!("SELECT x FROM {}", merged("~CASE WHEN ", " THEN 1 END")),
        format!("SELECT x FROM {}", merged("(SELECT ", ")")),
        format!("SELECT x FROM {}", merged("x+", "")),
        format!("SELECT {}", joined("x", " + ")) + " FROM v1",
        format!("SELECT x FROM v1 WHERE {}", joined("x = 1", " OR ")),
        format!("SELECT x FROM v1 WHERE {}", joined("x = 1", " AND ")),
        joined("SELECT x FROM v1", " UNION "),
        joined("SELECT x FROM v1", " EXCEPT ") + " ORDER BY 1",
        format!("WITH {} SELECT * FROM c{links}", {
            let links = (1..=links).map(|i| format!("c{i} AS (SELECT * FROM c{})", i - 1));
            ["c0 AS (SELECT 1)".to_owned()].into_iter().chain(links).collect::<Vec<_>>().join(",")
        }),
    ]
}

/// A table with this number of generated columns, and statements that use the last one. Each column has this
/// expression, in which `x` stands for the previous column.
fn generated(links: usize, expression: &str) -> [String; 7] {
    let column = |link: usize| format!(", c{link} AS ({})", expression.replace('x', &format!("c{}", link - 1)));
    [
        format!("CREATE TABLE g(c0{})", (1..=links).map(column).collect::<String>()),
        "INSERT INTO g(c0) VALUES (1)".to_owned(),
        format!("SELECT c{links} FROM g"),
        format!("UPDATE g SET c0 = 2 WHERE c{links} = 1 RETURNING c{links}"),
        format!("CREATE INDEX i ON g(c{links})"),
        "DELETE FROM g".to_owned(),
        format!("ALTER TABLE g ADD COLUMN z AS (c{links})"),
    ]
}

/// Runs a test with a new database on half of the stack.
fn on_half_of_the_stack(test: impl FnOnce(&mut Database) + Send + 'static) {
    let run = move || {
        let folder = tempfile::tempdir().unwrap();
        let mut database = Database::open_writer(&folder.path().join("machine.db")).unwrap();
        database.host().execute_batch("CREATE TABLE _telegraft_meta(id INTEGER PRIMARY KEY)").unwrap();
        test(&mut database);
    };
    std::thread::Builder::new().stack_size(STACK_BYTES / 2).spawn(run).unwrap().join().unwrap();
}

/// Runs these statements in one call of a guest, and undoes them. Returns how many were answered; the others were
/// refused.
fn answers(database: &mut Database, statements: &[String]) -> usize {
    database.begin().unwrap();
    database.effects().begin(i64::MAX);
    database.enter_guest(&LIMITS, &Stamp { time_us: 1, entropy: (1, 2) });
    let mut answered = 0;
    for sql in statements {
        match database.query(sql, &[]) {
            Ok(_) => answered += 1,
            Err(SqlEnd::Guest(_) | SqlEnd::Ended(CallAbort::Rejected(_))) => (),
            Err(SqlEnd::Ended(ended)) => panic!("{ended:?}: {}", sql.get(..100).unwrap_or(sql)),
        }
    }
    database.leave_guest();
    database.host().execute_batch("ROLLBACK -- _telegraft_").unwrap();
    database.after_undo().unwrap();
    answered
}

#[test]
fn the_worst_chains_that_are_admitted_need_less_than_half_of_the_stack() {
    on_half_of_the_stack(|database| {
        database.host().execute_batch("BEGIN").unwrap();
        schema().for_each(|sql| database.host().execute_batch(sql.as_str()).unwrap());
        database.host().execute_batch("COMMIT").unwrap();
        let all: Vec<String> = (1..=10).flat_map(|hundreds| statements(hundreds * 100 - 1)).collect();
        let answered: usize = all.iter().map(|sql| answers(database, std::slice::from_ref(sql))).sum();
        let refused = all.len() - answered;
        assert!(answered > 100 && refused > 25, "{answered} answered, {refused} refused");
    });
}

/// SQLite computes a virtual column by recursion, through all columns that its expression uses.
#[test]
fn chains_of_generated_columns_need_less_than_half_of_the_stack() {
    on_half_of_the_stack(|database| {
        let mut all_answered = 0;
        let mut all_refused = 0;
        for links in (1..=38).map(|fifties| fifties * 50 - 1) {
            for expression in ["x", "x + 1", "abs(x)", "CASE WHEN x THEN 1 END"] {
                match answers(database, &generated(links, expression)) {
                    0 => all_refused += 1,
                    7 => all_answered += 1,
                    _ => (),
                }
            }
        }
        assert!(all_answered > 5 && all_refused > 50, "{all_answered} chains answered, {all_refused} refused");
    });
}
