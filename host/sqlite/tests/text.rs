//! What long texts cost in a text index, and that an index keeps its rules.

use telegraft_ports::Limits;
use telegraft_sqlite::{Database, Rows, SqlEnd, SqlRules, Stamp, Value};
use tempfile::TempDir;

const INDEX: &str = "CREATE TEXT INDEX i ON t (title, body)";
const ADD: &str = "INSERT INTO t (title, body) VALUES ('Log', ?1)";
const TICKETS: &str = "WITH n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n LIMIT 2000) \
    INSERT INTO t (title, body) SELECT 'Printer is stuck', 'It shows an error' FROM n";

struct TicketDatabase {
    database: Database,
    folder: TempDir,
}

impl TicketDatabase {
    fn new() -> TicketDatabase {
        let folder = tempfile::tempdir().unwrap();
        let mut desk = TicketDatabase { database: Database::open_writer(&folder.path().join("db")).unwrap(), folder };
        desk.database.host().execute_batch("CREATE TABLE _telegraft_meta(applied)").unwrap();
        desk.steps("CREATE TABLE t (id INTEGER PRIMARY KEY, title, body)", &[]);
        desk
    }

    fn indexed(has_first_rules: bool) -> TicketDatabase {
        let mut desk = TicketDatabase::new();
        desk.database.set_rules(SqlRules { has_first_text_rules: has_first_rules, ..SqlRules::CURRENT });
        desk.steps(INDEX, &[]);
        desk.database.set_rules(SqlRules::CURRENT);
        desk
    }

    /// Runs a statement as a call with the default limits. Also returns its steps.
    fn run(&mut self, sql: &str, texts: &[&str]) -> (Result<Rows, SqlEnd>, u64) {
        let params: Vec<_> = texts.iter().map(|text| Value::Text((*text).to_owned())).collect();
        let database = &mut self.database;
        database.begin().unwrap();
        database.effects().begin(i64::MAX);
        database.enter_guest(&Limits::DEFAULT.into(), &Stamp::default());
        let rows = database.query(sql, &params);
        let end = database.leave_guest();
        if matches!(rows, Err(SqlEnd::Ended(_))) { database.roll_back() } else { database.commit() }.unwrap();
        (rows, end.sql_steps)
    }

    fn steps(&mut self, sql: &str, texts: &[&str]) -> u64 {
        let (rows, steps) = self.run(sql, texts);
        rows.unwrap_or_else(|end| panic!("{sql}: {end:?}"));
        steps
    }

    fn match_count(&mut self, search: &str) -> usize {
        self.run("SELECT id FROM text_search(I, ?1)", &[search]).0.unwrap().values.len()
    }

    /// Compares the index's keys with the words of its rows.
    fn check(&self) {
        let all = |from: &str| -> Option<String> {
            let sql = format!("SELECT group_concat(text_row || ' ' || word ORDER BY word, text_row) FROM {from}");
            self.database.host().query_row(sql.as_str(), [], |row| row.get(0)).unwrap()
        };
        assert!(
            all("i_words") == all("(SELECT text_row, value AS word FROM i_rows, json_each(text_keys(text_words)))")
        );
    }
}

/// A text of this length, with at most so many distinct words.
fn text(bytes: usize, words: usize) -> String {
    (0..).flat_map(|number| format!("w{} ", number % words).into_bytes()).take(bytes).map(char::from).collect()
}

#[test]
fn a_text_costs_its_length_and_can_be_edited_and_deleted() {
    for has_first_rules in [true, false] {
        let mut desk = TicketDatabase::indexed(has_first_rules);
        for (bytes, words) in [(40_000, 1_500), (140_000, 1_000), (600_000, 400), (1_040_000, usize::MAX)] {
            let added = desk.steps(ADD, &[&text(bytes, words)]);
            desk.steps(ADD, &["a later row"]);
            let edited = desk.steps("UPDATE t SET title = 'Printer' WHERE id = 1", &[]);
            assert_eq!(desk.match_count("printer w399"), 1);
            desk.check();
            let deleted = desk.steps("DELETE FROM t", &[]);
            assert!(added.max(edited).max(deleted) < 3 * bytes as u64, "{bytes}: {added} {edited} {deleted}");
            desk.check();
        }
    }
    // The words of this text are longer than a value may be.
    TicketDatabase::indexed(false).steps(ADD, &[&"닭 ".repeat(90_000)]);
}

#[test]
fn the_index_has_what_a_long_statement_leaves_however_it_ends() {
    let mut desk = TicketDatabase::indexed(false);
    for (sql, succeeds, rows) in [
        ("INSERT INTO t VALUES (1, 'a', ?1), (1, 'b', '')", false, 0),
        ("INSERT OR FAIL INTO t VALUES (1, 'a', ?1), (1, 'b', '')", false, 1),
        ("REPLACE INTO t VALUES (1, 'c', ?1), (1, 'd', 'short'), (2, 'e', ?1)", true, 1),
        ("UPDATE t SET id = 3, body = ?1", false, 1),
        ("UPDATE t SET body = body || body || body || ' ' || ?1", true, 2),
        ("DELETE FROM t WHERE body <> ?1 RETURNING CAST(x'ff' AS TEXT)", false, 2),
    ] {
        assert_eq!(desk.run(sql, &[&text(5_000, 900)]).0.is_ok(), succeeds, "{sql}");
        assert_eq!(desk.match_count("w899"), rows, "{sql}");
        desk.check();
    }
}

#[test]
fn a_long_row_does_not_make_the_others_more_expensive() {
    const SEARCH: &str = "SELECT t.id, title, text_snippet(body, ?1, 'prefix') \
        FROM text_search(i, ?1, 'prefix') AS found CROSS JOIN t USING (id) ORDER BY found.rank DESC LIMIT 20";
    let mut desk = TicketDatabase::indexed(true);
    desk.steps(TICKETS, &[]);
    let before = desk.steps(SEARCH, &["printer"]);
    desk.steps(ADD, &[&format!("printer {}", text(1_000_000, 100))]);
    assert!(desk.steps(SEARCH, &["printer"]) < before + 2_500);
    desk.steps("INSERT INTO t VALUES (0, 'Printer', ?1)", &[&format!("printer {}", "x".repeat(40_000))]);

    desk.steps("DROP TEXT INDEX i", &[]);
    desk.steps(INDEX, &[]);
    desk.check();
    assert_eq!(desk.match_count("printer"), 2_002);
    let (rows, steps) = desk.run(SEARCH, &["printer"]);
    let rows = rows.unwrap();
    assert!(steps < before + 6_000, "{steps} after {before}");
    assert_eq!((&rows.values[0], &*rows.columns[2]), (&Value::Integer(0), "text_snippet(body, ?1, 'prefix')"));
}

#[test]
fn a_search_does_not_pay_for_a_long_text_before_the_last_column() {
    const SEARCH: &str = "SELECT t.id, created_at, text_snippet(body, 'printer') FROM text_search(i, 'printer') AS found \
        CROSS JOIN t USING (id) WHERE created_at > 0 ORDER BY found.rank DESC LIMIT 20";
    const UPDATE: &str = "UPDATE t SET created_at = created_at + 1 \
        WHERE id IN (SELECT id FROM text_search(i, 'printer') ORDER BY id LIMIT 20)";
    let read = |desk: &TicketDatabase, sql: &str| {
        let mut reader = Database::open_reader(&desk.folder.path().join("db")).unwrap();
        reader.enter_guest(&Limits::DEFAULT.into(), &Stamp::default());
        reader.query(sql, &[]).unwrap();
        reader.leave_guest().sql_steps
    };
    let mut desk = TicketDatabase::new();
    for sql in ["ALTER TABLE t ADD COLUMN created_at DEFAULT 1", INDEX, TICKETS] {
        desk.steps(sql, &[]);
    }
    desk.steps(&format!("CREATE VIEW v AS {SEARCH}"), &[]);
    desk.steps("CREATE TABLE asked (n)", &[]);
    desk.steps(&format!("CREATE TRIGGER g AFTER INSERT ON asked BEGIN {SEARCH}; END"), &[]);
    let writes = [SEARCH, "SELECT * FROM v", UPDATE, "INSERT INTO asked VALUES (1)"];
    let costs = |desk: &mut TicketDatabase| {
        let reads = [SEARCH, "SELECT * FROM v"].map(|sql| read(desk, sql));
        [&reads[..], &writes.map(|sql| desk.steps(sql, &[]))].concat()
    };
    let before = costs(&mut desk);
    desk.steps(ADD, &[&format!("printer {}", text(600_000, 100))]);
    for (now, before) in costs(&mut desk).into_iter().zip(before) {
        assert!(now < before + 3_000, "{before} became {now}");
    }
}

#[test]
fn a_search_does_not_let_a_write_read_long_rows_without_end() {
    // The counter stands for other work on the table. It takes about a sixth of the default steps.
    const BUSY: &str = "WITH n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n LIMIT 30000) \
        SELECT max(k), (SELECT created_at FROM t), (SELECT id FROM text_search(i, 'absent')) FROM n";
    let mut desk = TicketDatabase::indexed(false);
    desk.steps("ALTER TABLE t ADD COLUMN created_at DEFAULT 1", &[]);
    let runs = |desk: &mut TicketDatabase| {
        desk.database.begin().unwrap();
        desk.database.enter_guest(&Limits::DEFAULT.into(), &Stamp::default());
        let runs = (0..4).take_while(|_| desk.database.query(BUSY, &[]).is_ok()).count();
        desk.database.leave_guest();
        desk.database.roll_back().unwrap();
        runs
    };
    assert_eq!(runs(&mut desk), 4);
    desk.steps(ADD, &[&text(600_000, 100)]);
    assert_eq!([runs(&mut desk), runs(&mut desk)], [1, 1]);
}

#[test]
fn views_and_triggers_do_not_pay_for_a_long_row_and_can_be_created_from_their_stored_text() {
    const SEARCH: &str = "SELECT t.id, text_snippet(body, 'printer') FROM text_search(i, 'printer') AS found \
        CROSS JOIN t USING (id) ORDER BY found.rank DESC LIMIT 20";
    const USES: [&str; 2] = ["SELECT * FROM v", "INSERT INTO asked VALUES (1)"];
    let mut desk = TicketDatabase::indexed(false);
    for sql in [TICKETS, "CREATE TABLE asked (n)", "CREATE TABLE hits (id, snippet)"] {
        desk.steps(sql, &[]);
    }
    desk.steps(&format!("CREATE VIEW v AS {SEARCH}"), &[]);
    desk.steps(&format!("CREATE TRIGGER g AFTER INSERT ON asked BEGIN INSERT INTO hits {SEARCH}; END"), &[]);
    let before = USES.map(|sql| desk.steps(sql, &[]));
    desk.steps(ADD, &[&format!("printer {}", text(40_000, 100))]);
    desk.steps("ALTER TABLE t RENAME body TO \"the text\"", &[]);
    for (kind, name) in [("VIEW", "v"), ("TRIGGER", "g")] {
        let sql = "SELECT sql FROM sqlite_schema WHERE name = ?1";
        let stored: String = desk.database.host().query_row(sql, [name], |row| row.get(0)).unwrap();
        desk.steps(&format!("DROP {kind} {name}"), &[]);
        desk.steps(&stored, &[]);
    }
    for (sql, before) in USES.into_iter().zip(before) {
        let steps = desk.steps(sql, &[]);
        assert!(steps < before + 4_000, "{sql}: {steps} after {before}");
    }
}

#[test]
fn a_module_cannot_lift_the_limit_for_anything_but_the_column() {
    let mut desk = TicketDatabase::new();
    for (columns, is_allowed) in [
        ("text_rank_of('a', #(octet_length(body)), body) AS r", true),
        ("text_rank_of('a', #(octet_length(body)), title) AS r", false),
        ("text_rank_of('a', #(octet_length(body)), body || body) AS r", false),
        ("text_rank_of(#(99999), #(octet_length(body)), body) AS r", false),
        ("text_rank_of('a' ORDER BY #(octet_length(body)), body) AS r", false),
        ("max('a', #(octet_length(body)), body) AS r", false),
    ] {
        let sql = format!("SELECT {} FROM t", columns.replace('#', "text_index_lifts_limit"));
        assert_eq!(desk.run(&sql, &[]).0.is_ok(), is_allowed, "{sql}");
    }
}

#[test]
fn only_the_column_of_a_snippet_is_read_beyond_the_reach() {
    let mut desk = TicketDatabase::new();
    desk.steps(TICKETS, &[]);
    desk.steps(ADD, &[&text(20_000, 10)]);
    let cheap = desk.steps("SELECT text_snippet(body, 'a') FROM t", &[]);
    for sql in [
        "SELECT text_snippet(body, 'a'), length(body) FROM t",
        "SELECT text_snippet(body, 'a') FROM (SELECT upper(body) AS body FROM t)",
    ] {
        assert!(desk.steps(sql, &[]) > 10 * cheap, "{sql}");
    }
    assert!(matches!(desk.run("SELECT \"Text_Index_Lifts_Limit\"(99999)", &[]).0, Err(SqlEnd::Guest(_))));
}

#[test]
fn an_index_keeps_its_spellings_until_it_is_rebuilt() {
    let mut desk = TicketDatabase::indexed(true);
    desk.steps(ADD, &["м\u{2bc}ясо 서울 iPhone을 O’Brien"]);
    let searches = ["м\u{2bc}ясо", "서울", "brien", "м'ясо", "iphone", "obrien"];
    assert_eq!(searches.map(|search| desk.match_count(search)), [1, 1, 1, 0, 0, 0]);
    for sql in ["DROP TEXT INDEX i", INDEX, "ALTER TABLE t RENAME TO u"] {
        desk.steps(sql, &[]);
    }
    assert_eq!(searches.map(|search| desk.match_count(search)), [1; 6]);
    let marked = desk.run("SELECT text_snippet(u.body, 'obrien', 'words', 2) AS s FROM u", &[]).0.unwrap();
    assert_eq!(marked.values, [Value::Text(r#"["…","O’Brien",""]"#.to_owned())]);
}

#[test]
fn a_view_may_be_created_before_its_index() {
    let mut desk = TicketDatabase::new();
    desk.steps("CREATE VIEW v AS SELECT id FROM text_search(i, '서울')", &[]);
    desk.steps(INDEX, &[]);
    desk.steps(ADD, &["서울"]);
    assert_eq!(desk.run("SELECT id FROM v", &[]).0.unwrap().values, [Value::Integer(1)]);
}

#[test]
fn the_parameters_of_a_snippet_keep_their_order() {
    let marked = TicketDatabase::new().run("SELECT text_snippet($text, $search) AS s", &["a b c", "b"]).0.unwrap();
    assert_eq!(marked.values, [Value::Text(r#"["a ","b"," c"]"#.to_owned())]);
}
