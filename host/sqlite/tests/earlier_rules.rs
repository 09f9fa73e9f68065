//! The replay of an archive refuses what the archive's engine has refused, in the same words.

use telegraft_sqlite::{Database, SqlEnd, SqlLimits, SqlRules, Stamp};

#[test]
fn a_replay_refuses_the_indexes_that_its_engine_has_refused() {
    let folder = tempfile::tempdir().unwrap();
    let mut writer = Database::open_writer(&folder.path().join("a.db")).unwrap();
    writer.host().execute_batch("CREATE TABLE t(v); INSERT INTO t VALUES (hex(zeroblob(5000)))").unwrap();
    writer.set_rules(SqlRules { indexes_only_short_values: true, ..SqlRules::CURRENT });
    writer.begin().unwrap();
    writer.effects().begin(i64::MAX);
    let limits =
        SqlLimits { sql_steps: 1 << 20, rows: 1, result_bytes: 1 << 20, value_bytes: 1 << 20, database_bytes: 0 };
    writer.enter_guest(&limits, &Stamp::default());
    let mut error_of = |sql: &str| match writer.execute(sql, &[]) {
        Ok(_) => None,
        Err(SqlEnd::Guest(error)) => Some(error.into_message()),
        Err(end) => panic!("{end:?}"),
    };
    let index = "CREATE INDEX i ON t(substr(v, 1, 3))";
    let long_value = "a key of the index, or a value that it is made from, has more than 8192 bytes";
    assert_eq!(error_of(index).as_deref(), Some(long_value));
    assert_eq!(error_of(&format!("CREATE VIEW wide AS SELECT '{}' AS x", "a".repeat(20_000))), None);
    let long_definition = "no index can be made while the schema has a definition of 20034 bytes: at most 8192";
    assert_eq!(error_of(index).as_deref(), Some(long_definition));
}
