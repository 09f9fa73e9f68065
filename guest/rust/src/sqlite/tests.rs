//! Tests of the store of native tests.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::{
    Command, Context, Failure, FailureCode, MemoryStore, Migration, Module, Param, Store, StoreError, TestMachine,
    Value, migrate, params,
};

const CONTEXT: Context = Context { index: 2, time_us: 1_700_000_000_123_456, entropy: (1, 2), caller: None };

fn text(store: &MemoryStore, sql: &str) -> String {
    let store: &dyn Store = store;
    store.first::<(String,)>(sql, &[]).unwrap().unwrap().0
}

#[test]
fn sql_uses_the_time_of_the_entry() {
    let store = MemoryStore::open().unwrap();
    store.begin(&CONTEXT);
    for (sql, expected) in [
        ("SELECT datetime('now')", "2023-11-14 22:13:20"),
        ("SELECT datetime()", "2023-11-14 22:13:20"),
        ("SELECT CURRENT_TIMESTAMP", "2023-11-14 22:13:20"),
        ("SELECT CURRENT_DATE", "2023-11-14"),
        ("SELECT CURRENT_TIME", "22:13:20"),
        ("SELECT strftime('%Y-%m-%d %H:%M:%f', 'NOW')", "2023-11-14 22:13:20.123"),
        ("SELECT date('now', '+1 day')", "2023-11-15"),
        ("SELECT timediff('now', '2023-11-14 22:13:20')", "+0000-00-00 00:00:00.123"),
        ("SELECT unixepoch('now') || ''", "1700000000"),
        ("SELECT datetime('2001-02-03')", "2001-02-03 00:00:00"),
    ] {
        assert_eq!(text(&store, sql), expected, "{sql}");
    }
    store.begin(&Context { time_us: 0, ..CONTEXT });
    assert_eq!(text(&store, "SELECT datetime('now')"), "1970-01-01 00:00:00");
    let zone = store.query("SELECT datetime('now', 'localtime')", &[]).unwrap_err();
    assert!(format!("{zone:?}").contains("time zone"), "{zone:?}");
}

#[test]
fn sql_takes_random_numbers_from_the_entry() {
    let store = MemoryStore::open().unwrap();
    let draw = |context: &Context| {
        store.begin(context);
        text(&store, "SELECT random() || hex(randomblob(9)) || random()")
    };
    assert_eq!(draw(&CONTEXT), draw(&CONTEXT));
    assert_ne!(draw(&CONTEXT), draw(&Context { entropy: (1, 3), ..CONTEXT }));
    let twice = text(&store, "SELECT CASE WHEN random() = random() THEN 'equal' ELSE 'different' END");
    assert_eq!(twice, "different");
}

#[test]
fn nondeterministic_sql_is_denied() {
    let store = MemoryStore::open().unwrap();
    for sql in [
        "BEGIN",
        "SAVEPOINT entry",
        "PRAGMA user_version",
        "ATTACH ':memory:' AS other",
        "CREATE TEMP TABLE t (a)",
        "SELECT last_insert_rowid()",
        "SELECT Changes()",
    ] {
        assert!(matches!(store.query(sql, &[]), Err(StoreError::Denied(_))), "{sql}");
    }
    let outcome = store.read(|store| Ok(store.execute("CREATE TABLE t (a)", &[])?));
    assert!(outcome.unwrap_err().message.contains("does not allow"));
    store.execute("CREATE TABLE t (a)", &[]).unwrap();
    store.execute("ALTER TABLE t ADD COLUMN b", &[]).unwrap();
    assert!(matches!(store.query("SELECT \"text\" FROM t", &[]), Err(StoreError::Invalid(_))));
    store.execute("CREATE TABLE s (a INTEGER) STRICT", &[]).unwrap();
    store.execute("ALTER TABLE s ADD COLUMN b INTEGER", &[]).unwrap();
}

#[test]
fn calls_can_be_nested_and_a_panic_undoes_its_call() {
    let store = MemoryStore::open().unwrap();
    store.execute("CREATE TABLE t (a)", &[]).unwrap();
    let insert = |a: &str| store.execute("INSERT INTO t VALUES (?1)", &[Param::Text(a)]).map_err(Failure::from);
    let all = || store.read(|_| Ok(text(&store, "SELECT group_concat(a) FROM t")));
    let outer = store.entry(|_| {
        insert("a")?;
        store.entry(|_| insert("b"))?;
        store.entry::<()>(|_| insert("undone").and(Err(Failure::aborted("no")))).unwrap_err();
        store.read(|_| store.entry(|_| insert("refused"))).unwrap_err();
        assert_eq!(all()?, "a,b");
        insert("c")
    });
    outer.unwrap();
    store.entry::<()>(|_| store.entry(|_| insert("undone")).and(Err(Failure::aborted("no")))).unwrap_err();
    catch_unwind(AssertUnwindSafe(|| store.entry::<()>(|_| panic!("after {:?}", insert("undone"))))).unwrap_err();
    insert("d").unwrap();
    assert_eq!(store.read(|_| all()).unwrap(), "a,b,c,d");
    assert_eq!(store.query("EXPLAIN QUERY PLAN SELECT a FROM t", &[]).unwrap().columns[3], "detail");
}

#[test]
fn a_value_has_the_limit_of_a_host() {
    let store = MemoryStore::open().unwrap();
    let select = |bytes: usize| store.query("SELECT length(?)", &[Param::Blob(&vec![1; bytes])]);
    assert!(select(1 << 20).is_ok() && matches!(select((1 << 20) + 1), Err(StoreError::TooLarge(_))));
    store.set_value_bytes(4 << 20).unwrap();
    assert!(select(3 << 20).is_ok());
}

/// Compares results bit by bit with those of a host. Common C libraries give another last digit for some of them.
#[test]
fn mathematical_functions_have_the_results_of_a_host() {
    let store = MemoryStore::open().unwrap();
    let answer = |call: &str| store.query(&format!("SELECT {call}"), &[]).unwrap().values.remove(0);
    for (call, bits) in [
        ("exp(1)", 0x4005_bf0a_8b14_576a_u64),
        ("log(10, 1000)", 0x4007_ffff_ffff_ffff),
        ("log(3, '81')", 0x4010_0000_0000_0001),
        ("sqrt(2)", 0x3ff6_a09e_667f_3bcd),
        ("pow(2, 0.5)", 0x3ff6_a09e_667f_3bcd),
        ("pi()", 0x4009_21fb_5444_2d18),
    ] {
        let Value::Real(result) = answer(call) else { panic!("{call} is not a real number") };
        assert_eq!(result.to_bits(), bits, "{call} = {result:?}, {:#018x}", result.to_bits());
    }
    assert!(matches!(answer("ceil(3)"), Value::Integer(3)));
    assert!(matches!(answer("floor('2.5')"), Value::Real(2.0)));
    for call in ["sqrt(-1)", "sqrt(NULL)", "sqrt('2 apples')", "ln(0)", "log(1, 2)", "sqrt(x'32')"] {
        assert!(matches!(answer(call), Value::Null), "{call}");
    }
}

const FIRST: Migration = Migration::new(&[
    "CREATE TABLE author (id INTEGER PRIMARY KEY, name TEXT) STRICT",
    "CREATE TABLE book (title TEXT, author INTEGER NOT NULL REFERENCES author ON DELETE CASCADE) STRICT",
    "INSERT INTO author VALUES (1, 'Ada'), (2, 'Bea')",
    "INSERT INTO book VALUES ('a', 1), ('b', 2)",
]);

/// The steps of docs/modules/versions.md for changes that ALTER TABLE cannot make.
const REPLACES: &[&str] = &[
    "CREATE TABLE author_new (id INTEGER PRIMARY KEY, name TEXT NOT NULL) STRICT",
    "INSERT INTO author_new SELECT id, name FROM author",
    "DROP TABLE author",
    "ALTER TABLE author_new RENAME TO author",
];

/// A module whose newest migration is one of `SECOND`.
struct Library<const SECOND: usize>;

const SECOND: &[Migration] = &[
    FIRST,
    Migration::new(REPLACES),
    // The same statements again, which were compiled before.
    Migration::new(REPLACES).then(|command| {
        for statement in REPLACES {
            command.execute(statement, params![])?;
        }
        Ok(())
    }),
    Migration::new(&["DROP TABLE author"]),
    Migration::new(&["DROP TABLE author", "CREATE TABLE author (id INTEGER PRIMARY KEY) STRICT"]),
    Migration::new(&["DROP TABLE author", "DROP TABLE book"]),
];

impl<const NEWEST: usize> Module for Library<NEWEST> {
    const NAME: &'static str = "library";
    const VERSION: &'static str = "1.0.0";
    const SCHEMA: u32 = if NEWEST == 0 { 1 } else { 2 };
    const SERVICE: &'static [u8] = &[];

    fn init(store: &dyn Store, context: &Context, from: Option<u32>) -> Result<(), Failure> {
        let migrations = [FIRST, SECOND[NEWEST]];
        migrate(Self::NAME, &Command::new(store, context), from, &migrations[..Self::SCHEMA as usize])
    }

    fn apply(_: &dyn Store, _: &Context, _: &str, _: &[u8]) -> Result<Vec<u8>, Failure> {
        Ok(Vec::new())
    }

    fn query(_: &dyn Store, _: &Context, _: &str, _: &[u8]) -> Result<Vec<u8>, Failure> {
        Ok(Vec::new())
    }
}

fn books<M: Module>(machine: &TestMachine<M>) -> Vec<(String, i64)> {
    machine.read(|cx| cx.query_as("SELECT title, author FROM book ORDER BY title", params![])).unwrap()
}

#[test]
fn a_migration_that_replaces_a_table_keeps_the_rows_that_refer_to_it() {
    let both = [("a".to_owned(), 1), ("b".to_owned(), 2)];
    let mut machine = TestMachine::<Library<0>>::new().upgrade::<Library<1>>().unwrap();
    assert_eq!(books(&machine), both);
    assert_eq!(books(&TestMachine::<Library<0>>::new().upgrade::<Library<2>>().unwrap()), both);

    // Foreign keys are enforced again.
    let mut write = |sql| machine.command(|cx| Ok(cx.execute(sql, params![])?));
    let refused = write("INSERT INTO book VALUES ('c', 3)").unwrap_err();
    assert!(refused.message.contains("FOREIGN KEY"), "{refused:?}");
    write("DELETE FROM author WHERE id = 1").unwrap();
    assert_eq!(books(&machine), both[1..]);
}

#[test]
fn foreign_keys_must_hold_when_a_migration_has_dropped_a_table() {
    let refusals = [
        TestMachine::<Library<0>>::new().upgrade::<Library<3>>().err(),
        TestMachine::<Library<0>>::new().upgrade::<Library<4>>().err(),
    ];
    for refusal in refusals {
        let refusal = refusal.expect("a book without an author");
        assert_eq!(refusal.code, FailureCode::FailedPrecondition);
        assert!(refusal.message.starts_with("rows of book refer to rows of author"), "{refusal:?}");
    }
    assert!(TestMachine::<Library<0>>::new().upgrade::<Library<5>>().is_ok());
}

#[test]
fn a_deferred_foreign_key_is_checked_at_the_end_of_the_entry() {
    let mut machine = TestMachine::<Library<0>>::new();
    let mut write = |statements: &[&str]| {
        machine.command(|cx| {
            for sql in statements {
                cx.execute(sql, params![])?;
            }
            Ok(())
        })
    };
    write(&["CREATE TABLE loan (author INTEGER REFERENCES author DEFERRABLE INITIALLY DEFERRED)"]).unwrap();
    write(&["INSERT INTO loan VALUES (3)", "INSERT INTO author VALUES (3, 'Cyd')"]).unwrap();
    let refusal = write(&["INSERT INTO loan VALUES (4)"]).unwrap_err();
    assert_eq!(refusal.code, FailureCode::FailedPrecondition);
    // The failed entry is undone, and the next one is not part of it.
    write(&["DELETE FROM book"]).unwrap();
    let loans = machine.read(|cx| cx.query_as::<(i64,)>("SELECT author FROM loan", params![])).unwrap();
    assert_eq!(loans, [(3,)]);
}

#[test]
fn statements_have_the_results_of_a_host() {
    let store = MemoryStore::open().unwrap();
    store.begin(&CONTEXT);
    let listed = include_str!("../../../../host/tools/author/tests/statements.json").lines();
    for (sql, expected) in listed.filter_map(|line| line.strip_prefix("  \"")?.rsplit_once("\": ")) {
        let sql = sql.replace('\\', "");
        let expected = expected.trim_end_matches(',');
        let outcome = store.entry(|store| {
            if sql.starts_with("SELECT") {
                Ok(store.all::<(i64,)>(&sql, &[])?[0].0)
            } else {
                Ok(store.execute(&sql, &[])? as i64)
            }
        });
        match expected.parse::<i64>() {
            Ok(number) => assert_eq!(outcome.expect(&sql), number, "{sql}"),
            Err(_) => {
                let message = outcome.expect_err(&sql).message;
                assert!(message.contains(expected.trim_matches('"')), "{sql}: {message}");
            }
        }
    }
}
