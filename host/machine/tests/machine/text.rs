//! Text indexes: what they find, and that they follow every change of their tables.

use telegraft_machine::MachineOptions;
use telegraft_ports::Queries as _;

use crate::{
    live_reads::Dice,
    probe::{PROBE, Rig, call, message},
};

fn rig(statements: &[&str]) -> Rig {
    let mut rig = Rig::probe();
    for sql in statements {
        rig.one(call("q", sql)).unwrap_or_else(|rejection| panic!("{sql}: {rejection}"));
    }
    rig
}

#[test]
fn words_prefixes_and_phrases_are_found_and_ranked() {
    let rig = rig(&[
        "CREATE TABLE notes (id INTEGER PRIMARY KEY, title, body)",
        "INSERT INTO notes VALUES (1, 'Lunch', 'The crème brûlée at the Café is good, and the tea is hot'), (2, 'Cafe', 'good tea')",
        "create text index found on NOTES (title, \"body\");",
        "INSERT INTO notes VALUES (3, '東京タワー', '明日は京都へ行きます'), (4, 42, 'say \"cafeteria\" OR *'), (5, NULL, x'74656120')",
    ]);
    for (search, mode, expected) in [
        ("CAFÉ", "words", "2,1"),
        ("tea lunch", "words", "1"),
        ("caf", "words", ""),
        ("caf", "prefix", "2,4,1"),
        ("good tea", "phrase", "2"),
        ("cafe good", "phrase", ""),
        ("creme bru", "prefix", "1"),
        ("京都", "words", "3"),
        ("東京 ﾀﾜｰ", "words", "3"),
        ("京東", "words", ""),
        ("42", "words", "4"),
        ("\"cafeteria OR", "words", "4"),
        ("tea OR lunch", "words", ""),
        ("* \"", "prefix", ""),
    ] {
        let sql = format!(
            "SELECT '' || coalesce(group_concat(id ORDER BY rank DESC), '') FROM text_search(found, ('{search}'), '{mode}')"
        );
        assert_eq!(rig.text(&sql), expected, "{search}");
    }
    let snippet = |arguments: &str| rig.text(&format!("SELECT text_snippet({arguments}) FROM notes WHERE id = 1"));
    assert_eq!(snippet("body, 'cafe', 'words', 4"), r#"["…the ","Café"," is good…"]"#);
    assert_eq!(snippet("body, 'tea is', 'phrase', 3"), r#"["…","tea is"," hot"]"#);
    assert_eq!(snippet("'<b>\"京都へ\"', '京都'"), r#"["<b>\u0022","京都","へ\u0022"]"#);
    assert_eq!(snippet("NULL, 'x'"), r#"[""]"#);
    assert_eq!(
        rig.text("SELECT 'FROM text_search(found, 1)' /* FROM text_search(a, b) */"),
        "FROM text_search(found, 1)"
    );
}

#[test]
fn a_wrong_statement_is_told_what_is_wrong() {
    let mut rig = rig(&["CREATE TABLE loose (a)", "CREATE TABLE other_rows (a)", "CREATE TEXT INDEX x ON t (v)"]);
    for (sql, expected) in [
        ("CREATE TEXT INDEX y ON missing (a)", "no such table: missing"),
        ("CREATE TEXT INDEX y ON t (missing)", "no such column: t.missing"),
        ("CREATE TEXT INDEX y ON loose (a)", "needs a primary key"),
        ("CREATE TEXT INDEX y ON t ()", "write CREATE TEXT INDEX"),
        ("CREATE TEXT INDEX", "write CREATE TEXT INDEX"),
        ("CREATE TEXT INDEX y ON _telegraft_meta (a)", "the host's"),
        ("CREATE TEXT INDEX X ON t (v)", "exists already"),
        ("CREATE TEXT INDEX other ON t (v)", "needs the name other_rows"),
        ("DROP TEXT INDEX other", "no such text index"),
        ("SELECT 1 FROM text_search(x, 'a', 'fuzzy')", "the mode of a search"),
        ("SELECT 1 FROM text_search(x, 'a'", "incomplete"),
    ] {
        let found = message(&rig.one(call("q", sql)));
        assert!(found.contains(expected), "{sql}: {found}");
    }
    for sql in [
        "DROP TEXT INDEX IF EXISTS other",
        "SELECT 1 FROM other_rows",
        "DROP TEXT INDEX x",
        "INSERT INTO t (v) VALUES ('a')",
    ] {
        rig.one(call("q", sql)).unwrap();
    }
    assert!(rig.reader.query("q", b"SELECT 1 FROM x_words").unwrap().1.is_err());
}

#[test]
fn an_index_never_outlasts_its_table_or_its_key_and_is_created_whole_or_not_at_all() {
    let mut rig = rig(&[
        "CREATE TABLE n (k, body)",
        "CREATE UNIQUE INDEX by_key ON n (k)",
        "CREATE UNIQUE INDEX other ON n (body)",
        "CREATE TEXT INDEX x ON n (body)",
        "DROP INDEX other",
        // A foreign key cannot refer to this key, which only the last statement of a text index finds.
        "CREATE TABLE odd (k, body)",
        "CREATE UNIQUE INDEX folded ON odd (k COLLATE NOCASE)",
    ]);
    assert!(message(&rig.one(call("q", "DROP INDEX main.By_Key"))).contains("the key of the text index x"));
    rig.one(call("q", "DROP TABLE IF EXISTS \"N\";")).unwrap();
    rig.one(call("ignore", "CREATE TEXT INDEX y ON odd (body)")).unwrap();
    for table in ["n", "x", "x_rows", "x_words", "y", "y_rows", "y_words"] {
        let (_, outcome) = rig.reader.query("q", format!("SELECT 1 FROM {table}").as_bytes()).unwrap();
        assert!(message(&outcome).contains("no such table"), "{table}");
    }
}

#[test]
fn the_replay_of_an_earlier_engine_creates_the_index_that_it_has_created() {
    let earlier = MachineOptions { engine: "earlier, settings 18".to_owned(), ..MachineOptions::default() };
    for (options, expected) in [(earlier, "۴"), (MachineOptions::default(), "4")] {
        let mut rig = Rig::empty().reopen_with(options);
        rig.install(&PROBE.build(), false);
        for sql in ["CREATE TEXT INDEX x ON t (v)", "INSERT INTO t (v) VALUES ('۴')"] {
            rig.one(call("q", sql)).unwrap();
        }
        assert_eq!(rig.text("SELECT word FROM x_words"), expected);
    }
}

const FORMS: [(&str, &[&str]); 4] = [
    (
        "$write",
        &[
            "INSERT OR $conflict INTO n VALUES ($key, $key, $text), ($key, $key, $text)",
            "INSERT INTO n VALUES ($key, $key, $text) ON CONFLICT DO UPDATE SET body = $text",
            "UPDATE OR $conflict n SET k = $key WHERE k = $key",
            "UPDATE OR $conflict n SET other = $key, body = $text WHERE k = $key",
            "DELETE FROM n WHERE other = $key",
            "REPLACE INTO parent VALUES ($key)",
            "INSERT OR IGNORE INTO parent VALUES (1), (2), (3), (4), (5)",
        ],
    ),
    ("$conflict", &["IGNORE", "REPLACE", "REPLACE", "FAIL", "ABORT"]),
    ("$key", &["1", "2", "3", "4", "'4'", "5", "NULL"]),
    ("$text", &["'red'", "'red fox'", "'Fox, dog'", "'change'", "''", "NULL"]),
];

#[test]
fn an_index_follows_replacements_cascades_and_triggers_also_while_it_is_built() {
    let keys = [
        ("INTEGER PRIMARY KEY", ""),
        ("TEXT PRIMARY KEY", "WITHOUT ROWID"),
        ("UNIQUE", ""),
        ("TEXT COLLATE NOCASE PRIMARY KEY", ""),
    ];
    for (seed, (key, form)) in (0..8).zip(keys.iter().cycle()) {
        let mut rig = rig(&[
            "CREATE TABLE parent (id INTEGER PRIMARY KEY)",
            "INSERT INTO parent VALUES (1), (2), (3), (4), (5)",
            &format!("CREATE TABLE n (k {key}, other UNIQUE REFERENCES parent ON DELETE CASCADE, body) {form}"),
            "INSERT INTO n VALUES (1, 1, 'red dog'), (2, 2, 'fox'), (3, 3, 'red')",
            "CREATE TEXT INDEX i ON n (body) DEFERRED",
            "CREATE TRIGGER own AFTER INSERT ON n WHEN NEW.body = 'change' BEGIN UPDATE n SET body = 'dog' WHERE k = NEW.k; END",
        ]);
        assert_eq!(rig.number("SELECT count(1) FROM i WHERE NOT in_index"), 3);
        let mut dice = Dice(seed);
        for round in 0..80 {
            let sql = if round == 3 {
                "UPDATE i SET in_index = 1 WHERE NOT in_index".to_owned()
            } else {
                dice.fill("$write", &FORMS)
            };
            rig.one(call("ignore", &sql)).unwrap();
            let words: &[&str] = if round >= 3 { &["red", "fox", "dog", "change"] } else { &[] };
            for word in words {
                let list = |rest: String| {
                    rig.text(&format!("SELECT count(1) || ':' || coalesce(group_concat(k ORDER BY k), '') FROM {rest}"))
                };
                let expected = list(format!("n WHERE k NOT NULL AND body LIKE '%{word}%'"));
                assert_eq!(list(format!("text_search(i, '{word}')")), expected, "seed {seed}, after {sql}");
            }
        }
        rig.one(call("q", "DELETE FROM n")).unwrap();
        assert_eq!(rig.number("SELECT count(1) FROM i_words"), 0);
    }
}
