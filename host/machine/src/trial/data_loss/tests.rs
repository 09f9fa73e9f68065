//! The comparison after migrations that run as a guest's statements.

use std::collections::{BTreeMap, BTreeSet};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use telegraft_proto::v1::data_loss::Reason;
use telegraft_sqlite::{Database, JournalScope, SqlLimits, SqlRules, Stamp, autoincrement_counter};

use super::{DataFindings, compare, scratch::Scratch};

struct Compared {
    findings: DataFindings,
    /// The number of rows that the comparison has read.
    row_count: u64,
    after: Database,
    _folder: tempfile::TempDir,
}

impl Compared {
    /// Such as "loses 3 t; erases 1 t.a; changes 2 t.a".
    fn summary(&self) -> String {
        let losses = self.findings.losses.iter().map(|loss| {
            let verb = match loss.reason() {
                Reason::Erased => "erases",
                Reason::Collapsed => "collapses",
                _ => "loses",
            };
            format!("{verb} {} {}.{}", loss.count, loss.table, loss.column).trim_end_matches('.').to_owned()
        });
        let changes =
            self.findings.changes.iter().map(|one| format!("changes {} {}.{}", one.count, one.table, one.column));
        losses.chain(changes).collect::<Vec<_>>().join("; ")
    }
}

/// Runs `migration` on a database that `setup` has filled, after the numbers 1 to 300 were put into `n(i)`.
fn migrate_under(rules: SqlRules, setup: &str, migration: &str) -> Compared {
    let folder = tempfile::tempdir().unwrap();
    let [mut before, mut after, mut scratch] =
        ["before", "after", "scratch"].map(|name| Database::open_writer(&folder.path().join(name)).unwrap());
    let numbers = "CREATE VIEW n AS WITH RECURSIVE r(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM r WHERE i < 300) \
                   SELECT i FROM r";
    let limits =
        SqlLimits { sql_steps: 1 << 40, rows: 1, result_bytes: 1 << 20, value_bytes: 1 << 20, database_bytes: 0 };
    let run = |database: &mut Database, statements: &str| {
        database.effects().begin(i64::MAX);
        database.enter_guest(&limits, &Stamp::default());
        for statement in statements.replace("; END", "\0").split(';') {
            database.execute(&statement.replace('\0', "; END"), &[]).expect(statement);
        }
        database.leave_guest();
    };
    for database in [&mut before, &mut after] {
        database.begin().unwrap();
        run(database, &format!("{numbers}; {setup}"));
    }
    after.set_rules(rules);
    after.effects().keep_journal(JournalScope::Tables);
    run(&mut after, migration);
    let events = after.effects().take_journal().table_events;
    scratch.begin().unwrap();
    let scratch = Scratch::new(scratch.host(), &|| false);
    let findings = compare(before.host(), after.host(), &events, &scratch).expect(migration);
    Compared { findings, row_count: scratch.row_count(), after, _folder: folder }
}

fn migrate(setup: &str, migration: &str) -> Compared {
    migrate_under(SqlRules::CURRENT, setup, migration)
}

fn assert_findings(setup: &str, cases: &[(&str, &str)]) {
    let found: Vec<_> = cases.iter().map(|(migration, _)| migrate(setup, migration).summary()).collect();
    let wrong: Vec<_> = cases.iter().zip(&found).filter(|((_, expected), found)| expected != *found).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// The four steps that replace the table `t`.
fn replace(columns: &str, copy: &str) -> String {
    format!("CREATE TABLE new_t ({columns}); INSERT INTO new_t {copy}; DROP TABLE t; ALTER TABLE new_t RENAME TO t")
}

/// A table `t` with 300 rows, an `id`, and these further columns and values.
fn table(columns: &str, values: &str) -> String {
    format!("CREATE TABLE t (id INTEGER PRIMARY KEY, {columns}); INSERT INTO t SELECT i, {values} FROM n")
}

#[test]
fn dates_that_become_their_years_collapse() {
    let cast = replace("id INTEGER PRIMARY KEY, day DATETIME", "SELECT id, CAST(day AS DATETIME) FROM t");
    for first_day in ["2025-01-01", "2025-10-01"] {
        let compared = migrate(&table("day DATE", &format!("date('{first_day}', i || ' days')")), &cast);
        assert_eq!(compared.summary(), "collapses 300 t.day; changes 300 t.day");
        let example = compared.findings.losses[0].example.clone().unwrap();
        assert_eq!([example.key, example.after], ["id = 1", "2025"]);
        assert_eq!(example.before, format!("'{}2'", &first_day[..9]));
    }
}

#[test]
fn a_copy_that_spoils_values_is_told_from_a_faithful_one() {
    let columns = "phone TEXT, email TEXT, price REAL, zip TEXT";
    let with_id = format!("id INTEGER PRIMARY KEY, {columns}");
    let swapped = "id INTEGER PRIMARY KEY, email TEXT, phone TEXT, price REAL, zip TEXT";
    assert_findings(
        &table(columns, "'555-' || i, i || '@example.com', 1000 + i / 4.0, printf('%05d', 2000 + i)"),
        &[
            (&replace(&with_id, "SELECT * FROM t ORDER BY email"), ""),
            (&replace(&with_id.replace("id INTEGER", "id TEXT"), "SELECT * FROM t"), ""),
            (&replace(swapped, "SELECT * FROM t"), "changes 300 t.phone; changes 300 t.email"),
            (&replace(&with_id, "SELECT id + 1000, phone, email, price, zip FROM t"), "loses 300 t"),
            (
                &replace(&with_id, "SELECT id, phone, email, CAST(price AS INTEGER), zip FROM t"),
                "collapses 225 t.price; changes 225 t.price",
            ),
            (&replace(&with_id.replace("zip TEXT", "zip INTEGER"), "SELECT * FROM t"), "changes 300 t.zip"),
        ],
    );
}

#[test]
fn updates_that_erase_or_collapse_values_are_losses() {
    assert_findings(
        &table("note TEXT, role TEXT DEFAULT 'guest', seats DEFAULT 0", "'note ' || i, iif(i > 1, 'user', 'admin'), i"),
        &[
            ("UPDATE t SET note = NULL", "erases 300 t.note; changes 300 t.note"),
            ("UPDATE t SET note = '' WHERE id < 4", "erases 3 t.note; changes 3 t.note"),
            ("UPDATE t SET role = 'guest' WHERE id = 1", "erases 1 t.role; changes 1 t.role"),
            ("UPDATE t SET role = 'admin'", "collapses 299 t.role; changes 299 t.role"),
            ("UPDATE t SET role = 'admin' WHERE id = 7", "changes 1 t.role"),
            ("UPDATE t SET seats = seats - 1", "changes 300 t.seats"),
            ("UPDATE t SET note = note", ""),
            ("ALTER TABLE t ADD COLUMN old; UPDATE t SET old = note, note = NULL", "changes 300 t.note"),
            ("CREATE TABLE backup AS SELECT * FROM t; UPDATE t SET note = NULL", "changes 300 t.note"),
        ],
    );
}

#[test]
fn a_table_of_ids_is_lost_although_another_has_the_same_ids() {
    for key in ["", "PRIMARY KEY"] {
        let replaced = replace("id INTEGER PRIMARY KEY, name", "SELECT * FROM t");
        assert_findings(
            &format!(
                "{}; CREATE TABLE paid (id INTEGER {key}); INSERT INTO paid SELECT i FROM n",
                table("name", "'n' || i")
            ),
            &[
                (&format!("{replaced}; DROP TABLE paid"), "loses 300 paid"),
                ("CREATE TABLE u AS SELECT * FROM t; DROP TABLE paid", "loses 300 paid"),
                ("CREATE TABLE settled AS SELECT * FROM paid; DROP TABLE paid", ""),
            ],
        );
    }
}

#[test]
fn a_dropped_column_is_lost_only_in_the_rows_in_which_no_other_has_its_value() {
    let drop = "ALTER TABLE t DROP COLUMN old";
    assert_findings(&table("old, new", "'v' || i, 'v' || i"), &[(drop, "")]);
    assert_findings(&table("old, new", "'v' || i, iif(i > 2, 'v' || i, NULL)"), &[(drop, "loses 2 t.old")]);
    assert_findings(&table("old, new", "'v' || i, 'v' || (301 - i)"), &[(drop, "loses 300 t.old")]);
    assert_findings(&table("old, is_active", "iif(i = 1, 1, NULL), 1"), &[(drop, "loses 1 t.old")]);
    assert_findings(&table("old, other", "i % 2, i % 3 = 0"), &[(drop, "loses 300 t.old")]);
}

#[test]
fn a_dropped_column_that_has_only_its_default_is_no_loss() {
    let drop = "ALTER TABLE t DROP COLUMN state";
    assert_findings(&table("state DEFAULT 'open'", "'open'"), &[(drop, "")]);
    assert_findings(&table("state DEFAULT 'open'", "iif(i = 7, 'closed', 'open')"), &[(drop, "loses 300 t.state")]);
}

#[test]
fn a_column_that_has_further_values_is_no_copy_of_a_dropped_one() {
    let drop = "ALTER TABLE t DROP COLUMN deleted_at";
    let deleted_at = "iif(i % 5, NULL, 1000 + i)";
    assert_findings(
        &table("updated_at, deleted_at", &format!("1000 + i, {deleted_at}")),
        &[
            (drop, "loses 60 t.deleted_at"),
            (&replace("id INTEGER PRIMARY KEY, updated_at", "SELECT id, updated_at FROM t"), "loses 60 t.deleted_at"),
            ("CREATE TABLE u AS SELECT id, updated_at FROM t; DROP TABLE t", "loses 60 t.deleted_at"),
            (&format!("ALTER TABLE t ADD COLUMN at; UPDATE t SET at = coalesce(deleted_at, id); {drop}"), ""),
        ],
    );
    assert_findings(&table("copy, deleted_at", &format!("coalesce({deleted_at}, 0), {deleted_at}")), &[(drop, "")]);
    assert_findings(&table("constant, deleted_at", "7, iif(i % 5, NULL, 7)"), &[(drop, "loses 60 t.deleted_at")]);
}

#[test]
fn an_added_column_is_a_copy_only_if_a_statement_fills_it() {
    let add = "ALTER TABLE t ADD COLUMN active DEFAULT 1";
    let drop = "ALTER TABLE t DROP COLUMN is_admin";
    let ids_only = replace("id INTEGER PRIMARY KEY", "SELECT id FROM t");
    assert_findings(
        &table("is_admin", "iif(i < 4, 1, NULL)"),
        &[
            (&format!("{drop}; {add}"), "loses 3 t.is_admin"),
            (&format!("{add}; UPDATE t SET is_admin = NULL"), "erases 3 t.is_admin; changes 3 t.is_admin"),
            (&format!("{ids_only}; {add}"), "loses 3 t.is_admin"),
            (&format!("{add}; UPDATE t SET active = is_admin; {drop}"), ""),
            (&replace("id INTEGER PRIMARY KEY, admin DEFAULT 1", "SELECT * FROM t"), ""),
        ],
    );
    let drop = "ALTER TABLE t DROP COLUMN unread";
    let add = "ALTER TABLE t ADD COLUMN starred DEFAULT 0";
    assert_findings(
        &table("unread DEFAULT 1", "i > 270"),
        &[
            (&format!("{drop}; {add}"), "loses 300 t.unread"),
            (&format!("{add}; UPDATE t SET starred = 0; {drop}"), "loses 30 t.unread"),
        ],
    );
}

#[test]
fn keys_that_are_mixed_with_others_are_no_copy() {
    let setup = "CREATE TABLE members (team, user, PRIMARY KEY (team, user));
        INSERT INTO members SELECT i % 3, i FROM n;
        CREATE TABLE admins (team, user, PRIMARY KEY (team, user));
        INSERT INTO admins SELECT * FROM members WHERE user < 5";
    let merge = |role: &str| {
        format!(
            "CREATE TABLE roles (team, user, role, PRIMARY KEY (team, user));
             INSERT INTO roles SELECT *, {role} FROM members; DROP TABLE members; DROP TABLE admins"
        )
    };
    assert_findings(
        setup,
        &[
            (&merge("'member'"), "loses 4 admins"),
            (&merge("iif(user < 5, 'admin', 'member')"), ""),
            ("CREATE TABLE backup AS SELECT * FROM members; DELETE FROM members WHERE user > 100", ""),
        ],
    );
}

#[test]
fn a_column_that_a_copy_leaves_to_its_default_is_erased() {
    let columns = "token NOT NULL DEFAULT (hex(randomblob(8))), name";
    let with_id = format!("id INTEGER PRIMARY KEY, {columns}");
    let left_out = replace(&with_id, "(id, name) SELECT id, name FROM t");
    let converted = replace(&with_id, "(id, token) SELECT id, upper(token) FROM t");
    let erased = "erases 300 t.token; changes 300 t.token";
    assert_findings(
        &table(columns, "'secret' || i, NULL"),
        &[
            (&left_out, erased),
            (&format!("{left_out}; INSERT INTO t VALUES (301, 'new', NULL)"), erased),
            (&format!("{left_out}; {}", replace(&with_id, "SELECT * FROM t")), erased),
            ("REPLACE INTO t (id, name) SELECT id, name FROM t", erased),
            (&format!("{converted}; INSERT INTO t (id) VALUES (301)"), "changes 300 t.token"),
        ],
    );
}

#[test]
fn a_few_new_rows_do_not_hide_that_a_copy_leaves_a_column_out() {
    let left_out = replace("id INTEGER PRIMARY KEY, is_admin NOT NULL DEFAULT 0", "(id) SELECT id FROM t");
    let migration = format!("{left_out}; INSERT INTO t SELECT 300 + i, 1 FROM n WHERE i < 4");
    assert_findings(
        &table("is_admin", "iif(i < 4, 1, NULL)"),
        &[(&migration, "erases 3 t.is_admin; changes 300 t.is_admin")],
    );
}

#[test]
fn tables_that_look_alike_may_move_together() {
    let setup =
        "CREATE TABLE tags (id INTEGER PRIMARY KEY, name UNIQUE); INSERT INTO tags SELECT i, 'tag ' || i FROM n;
        CREATE TABLE folders (id INTEGER PRIMARY KEY, name); INSERT INTO folders SELECT i, 'folder ' || i FROM n";
    let migration = "CREATE TABLE labels (id INTEGER PRIMARY KEY, name UNIQUE); INSERT INTO labels SELECT * FROM tags;
        CREATE TABLE directories (id INTEGER PRIMARY KEY, name); INSERT INTO directories SELECT * FROM folders;
        DROP TABLE tags; DROP TABLE folders";
    assert_findings(setup, &[(migration, "")]);
}

#[test]
fn a_conversion_of_uniform_values_is_no_reset() {
    let to_seconds = replace("id INTEGER PRIMARY KEY, at DEFAULT (unixepoch())", "SELECT id, unixepoch(at) FROM t");
    let times = table("at DEFAULT CURRENT_TIMESTAMP", "'2020-01-01 10:00:00'");
    assert_findings(&times, &[(&to_seconds, "changes 300 t.at")]);
    let to_numbers = replace("id INTEGER PRIMARY KEY, state DEFAULT 0", "SELECT id, state <> 'open' FROM t");
    assert_findings(&table("state DEFAULT 'open'", "'open'"), &[(&to_numbers, "changes 300 t.state")]);
}

#[test]
fn a_column_that_is_overwritten_with_another_is_erased() {
    let erased = "erases 300 t.email; changes 300 t.email";
    assert_findings(
        &table("phone, email", "'555-' || i, i || '@example.com'"),
        &[
            (&replace("id INTEGER PRIMARY KEY, phone, email", "SELECT id, phone, phone FROM t"), erased),
            ("UPDATE t SET email = phone", erased),
            ("ALTER TABLE t ADD COLUMN old; UPDATE t SET old = email, email = phone", "changes 300 t.email"),
        ],
    );
}

#[test]
fn a_replaced_table_is_followed_through_later_renames() {
    let converted = replace("id INTEGER PRIMARY KEY, phone UNIQUE", "SELECT id, '+1-' || phone FROM t");
    let rename = "ALTER TABLE t RENAME COLUMN phone TO tel";
    let again = replace("id INTEGER PRIMARY KEY, tel UNIQUE", "SELECT * FROM t");
    let changed = "changes 300 t.phone";
    assert_findings(
        &table("phone UNIQUE", "'555-' || i"),
        &[
            (&format!("{converted}; {rename}"), changed),
            (&format!("{converted}; ALTER TABLE t RENAME TO u"), changed),
            (&format!("{converted}; {rename}; {again}; ALTER TABLE t RENAME TO u"), changed),
        ],
    );
}

#[test]
fn truth_values_may_become_numbers() {
    let convert = |default| {
        replace(&format!("id INTEGER PRIMARY KEY, paid DEFAULT {default}"), "SELECT id, paid = 'true' FROM t")
    };
    for values in ["'true'", "'false'", "iif(i % 2, 'true', 'false')"] {
        let expected = "changes 300 t.paid";
        assert_findings(&table("paid", values), &[(&convert("0"), expected), (&convert("TRUE"), expected)]);
    }
}

#[test]
fn a_column_may_become_a_generated_one_with_the_same_values() {
    assert_findings(
        &table("net, total", "i, 2 * i"),
        &[
            (&replace("id INTEGER PRIMARY KEY, net, total AS (2 * net) STORED", "SELECT id, net FROM t"), ""),
            ("ALTER TABLE t DROP COLUMN total; ALTER TABLE t ADD COLUMN total AS (2 * net)", ""),
            ("ALTER TABLE t DROP COLUMN total; ALTER TABLE t ADD COLUMN total AS (3 * net)", "changes 300 t.total"),
        ],
    );
}

#[test]
fn rows_and_values_may_move_to_other_tables() {
    let archive = "CREATE TABLE archive (id INTEGER PRIMARY KEY, name, note)";
    assert_findings(
        &format!("{}; {archive}", table("name, note", "'name ' || i, 'note ' || i")),
        &[
            ("INSERT INTO archive SELECT * FROM t WHERE id < 9; DELETE FROM t WHERE id < 9", ""),
            ("INSERT INTO archive SELECT * FROM t WHERE id < 8; DELETE FROM t WHERE id < 9", "loses 1 t"),
            ("INSERT INTO archive (id, name) SELECT id, name FROM t; DELETE FROM t", "loses 300 t"),
            ("CREATE TABLE u AS SELECT id AS code, name AS title, note FROM t; DROP TABLE t", ""),
            ("CREATE TABLE u AS SELECT id, name FROM t; DROP TABLE t", "loses 300 t.note"),
            ("CREATE TABLE u AS SELECT id, name FROM t; CREATE TABLE v AS SELECT id, note FROM t; DROP TABLE t", ""),
            (
                "CREATE TABLE u AS SELECT * FROM t WHERE id % 2; CREATE TABLE v AS SELECT * FROM t WHERE NOT id % 2; DROP TABLE t",
                "",
            ),
            ("CREATE TABLE u AS SELECT i AS id, 'other' AS name FROM n; DROP TABLE t", "loses 300 t"),
            (
                "CREATE TABLE notes (id INTEGER PRIMARY KEY, owner REFERENCES t, body);
                 INSERT INTO notes SELECT 301 - id, id, note FROM t; ALTER TABLE t DROP COLUMN note",
                "",
            ),
        ],
    );
}

#[test]
fn rows_without_a_key_are_recognized_by_their_values_or_their_order() {
    assert_findings(
        "CREATE TABLE t (kind, amount); INSERT INTO t SELECT 'k' || (i % 3), 2 + i % 100 FROM n; DELETE FROM t WHERE rowid = 5",
        &[
            (&replace("kind, amount", "SELECT * FROM t ORDER BY amount"), ""),
            (&replace("kind, cents", "SELECT * FROM t ORDER BY kind"), ""),
            (&replace("id INTEGER PRIMARY KEY, kind, amount", "SELECT NULL, * FROM t"), ""),
            (&replace("kind, amount", "SELECT kind, amount * 1000 FROM t"), "changes 299 t.amount"),
            (&replace("kind", "SELECT DISTINCT kind FROM t"), "loses 296 t; loses 3 t.amount"),
            ("UPDATE t SET amount = NULL WHERE rowid = 7", "erases 1 t.amount; changes 1 t.amount"),
            ("DELETE FROM t WHERE rowid = 300; INSERT INTO t VALUES ('new', 1)", "loses 1 t"),
            ("CREATE TABLE u AS SELECT * FROM t; DELETE FROM t; INSERT INTO t SELECT * FROM u; DROP TABLE u", ""),
        ],
    );
}

#[test]
fn a_row_keeps_its_identity_through_replace_and_in_any_kind_of_key() {
    for (key, options) in [("PRIMARY KEY", ""), ("NOT NULL UNIQUE", ""), ("PRIMARY KEY", "WITHOUT ROWID")] {
        assert_findings(
            &format!(
                "CREATE TABLE t (unused, name TEXT {key}, v) {options}; INSERT INTO t SELECT NULL, 'n' || i, i FROM n"
            ),
            &[
                ("REPLACE INTO t VALUES (NULL, 'n7', 1000)", "changes 1 t.v"),
                ("DELETE FROM t WHERE name = 'n300'; INSERT INTO t VALUES (NULL, 'new', 300)", "loses 1 t"),
                ("ALTER TABLE t DROP COLUMN unused; DELETE FROM t WHERE name = 'n7'", "loses 1 t"),
            ],
        );
    }
    let invalid_key = "CREATE TABLE t (k PRIMARY KEY) WITHOUT ROWID; INSERT INTO t VALUES (CAST(x'ff' AS TEXT))";
    assert_findings(invalid_key, &[("DELETE FROM t", "loses 1 t")]);
    let hidden_rowid = "CREATE TABLE t (rowid, _rowid_, oid); INSERT INTO t SELECT 1, 1, i FROM n";
    assert_findings(hidden_rowid, &[("DELETE FROM t WHERE oid = 7", "loses 1 t")]);
}

#[test]
fn a_replaced_table_with_the_same_keys_is_no_copy_of_a_link_table() {
    let setup = "CREATE TABLE likes (user, post, PRIMARY KEY (user, post)); INSERT INTO likes SELECT i, i + 1 FROM n; \
                 CREATE TABLE views (user, post, at, PRIMARY KEY (user, post)); INSERT INTO views SELECT *, 7 FROM likes";
    let migration = "CREATE TABLE next (user, post, at NOT NULL, PRIMARY KEY (user, post)); \
                     INSERT INTO next SELECT * FROM views; DROP TABLE views; ALTER TABLE next RENAME TO views; DROP TABLE likes";
    assert_findings(setup, &[(migration, "loses 300 likes")]);
}

#[test]
fn an_example_is_short() {
    let setup =
        "CREATE TABLE t (k PRIMARY KEY, v) WITHOUT ROWID; INSERT INTO t VALUES (hex(zeroblob(900)), zeroblob(900))";
    let compared = migrate(setup, "UPDATE t SET v = replace(hex(v), '00', 'é')");
    let example = compared.findings.changes[0].example.clone().unwrap();
    for (text, beginning) in [(example.key, "k = '000"), (example.before, "x'000"), (example.after, "'ééé")] {
        assert!(text.starts_with(beginning) && text.ends_with('…') && text.len() <= 203, "{text}");
    }
}

#[test]
fn the_comparison_reads_only_the_rows_that_were_written() {
    for definition in ["(id INTEGER PRIMARY KEY, v)", "(id PRIMARY KEY, v) WITHOUT ROWID", "(id, v)"] {
        let setup = format!(
            "CREATE TABLE t {definition}; INSERT INTO t SELECT a.i * 1000 + b.i, b.i FROM n a, n b WHERE a.i < 20"
        );
        for (migration, rows_max) in [
            ("ALTER TABLE t ADD COLUMN w DEFAULT 1; CREATE INDEX i ON t (v); ALTER TABLE t RENAME TO u", 0),
            ("ALTER TABLE t RENAME COLUMN v TO w; UPDATE t SET w = NULL WHERE id IN (1001, 9009, 19019)", 100),
            ("DELETE FROM t WHERE id = 5005; INSERT INTO t VALUES (1, 1)", 100),
        ] {
            let row_count = migrate(&setup, migration).row_count;
            assert!(row_count <= rows_max, "{row_count} rows for {migration} on {definition}");
        }
    }
}

const INVOICES: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, code);
    INSERT INTO t SELECT i, 'c' || i FROM n WHERE i <= 10; DELETE FROM t WHERE id > 7";
const INVOICE_COLUMNS: &str = "id INTEGER PRIMARY KEY AUTOINCREMENT, code NOT NULL";

#[test]
fn a_replaced_table_keeps_its_counter_or_the_loss_is_reported() {
    let replaced = replace(INVOICE_COLUMNS, "SELECT * FROM t");
    let renamed_first = format!(
        "ALTER TABLE t RENAME TO old; CREATE TABLE T ({INVOICE_COLUMNS}); INSERT INTO t SELECT * FROM old; DROP TABLE old"
    );
    for (migration, table) in [(&replaced, "t"), (&renamed_first, "T")] {
        let compared = migrate(INVOICES, &format!("{migration}; INSERT INTO t (code) VALUES ('new')"));
        assert_eq!(compared.summary(), "");
        assert_eq!(autoincrement_counter(compared.after.host(), table).unwrap(), 11);
    }
    assert_findings(
        INVOICES,
        &[
            (&replace("id INTEGER PRIMARY KEY, code", "SELECT * FROM t"), "loses 10 t.AUTOINCREMENT"),
            (&format!("{replaced}; DELETE FROM sqlite_sequence"), "loses 10 t.AUTOINCREMENT"),
            ("ALTER TABLE t RENAME TO u", ""),
        ],
    );
    let earlier_rules = SqlRules { keeps_counters: false, ..SqlRules::CURRENT };
    assert_eq!(migrate_under(earlier_rules, INVOICES, &replaced).summary(), "loses 3 t.AUTOINCREMENT");
}

#[test]
fn unique_indexes_and_triggers_must_not_go_silently_with_a_replaced_table() {
    let index = "CREATE UNIQUE INDEX codes ON t (code)";
    let trigger = "CREATE TRIGGER audit AFTER DELETE ON t BEGIN SELECT 1; END";
    let replaced = replace(INVOICE_COLUMNS, "SELECT * FROM t");
    assert_findings(
        &format!("{INVOICES}; {index}; {trigger}; CREATE INDEX plain ON t (code, id)"),
        &[
            (&replaced, "loses 1 t.codes; loses 1 t.audit"),
            (&format!("{replaced}; {index}; {trigger}"), ""),
            (&format!("{replaced}; CREATE INDEX codes ON t (code); {trigger}"), "loses 1 t.codes"),
            (&format!("DROP INDEX codes; DROP TRIGGER audit; {replaced}"), ""),
            (&replace(&format!("{INVOICE_COLUMNS} UNIQUE"), "SELECT * FROM t"), "loses 1 t.audit"),
        ],
    );
    let text_index = "CREATE TEXT INDEX by_code ON t (code)";
    assert_findings(&format!("{INVOICES}; {text_index}"), &[(&format!("{replaced}; {text_index}"), "")]);
}

#[test]
fn attachments_are_missed_in_whichever_table_takes_the_place_of_theirs() {
    let index = "CREATE UNIQUE INDEX IF NOT EXISTS codes ON t (code)";
    let trigger = "CREATE TRIGGER IF NOT EXISTS audit AFTER DELETE ON t BEGIN SELECT 1; END";
    let replaced = replace(INVOICE_COLUMNS, "SELECT * FROM t");
    let bare_columns = "id INTEGER PRIMARY KEY, code";
    let all_lost = "loses 10 t.AUTOINCREMENT; loses 1 t.codes; loses 1 t.audit";
    let set_aside =
        format!("ALTER TABLE t RENAME TO old; CREATE TABLE t ({INVOICE_COLUMNS}); INSERT INTO t SELECT * FROM old");
    let drops = "DROP INDEX codes; DROP TRIGGER IF EXISTS main.\"AUDIT\"";
    assert_findings(
        &format!("{INVOICES}; {index}; {trigger}"),
        &[
            (&format!("{}; ALTER TABLE t RENAME TO u", replace(bare_columns, "SELECT * FROM t")), all_lost),
            (&format!("CREATE TABLE u ({bare_columns}); INSERT INTO u SELECT * FROM t; DROP TABLE t"), all_lost),
            ("CREATE TABLE archive AS SELECT * FROM t; DROP TABLE t", ""),
            (&format!("{replaced}; {index}; {trigger}; ALTER TABLE t RENAME TO u"), ""),
            (&format!("{replaced}; {index}; {trigger}; {drops}"), ""),
            (&format!("{drops}; {index}; {replaced}"), "loses 1 t.codes"),
            (&format!("{set_aside}; {index}; {trigger}"), "loses 1 t.codes; loses 1 t.audit"),
            (&format!("{set_aside}; {drops}; {index}; {trigger}"), ""),
        ],
    );
}

#[test]
fn a_constraint_is_lost_unless_another_implies_it_or_its_column_is_dropped() {
    let copy = |columns: &str| replace(&format!("id INTEGER PRIMARY KEY, {columns}"), "SELECT * FROM t");
    assert_findings(
        &table("email UNIQUE, a, b, UNIQUE (a, b)", "i || '@example.com', i, NULL"),
        &[
            (&copy("email, a, b, UNIQUE (b, a)"), "loses 1 t.UNIQUE_email"),
            (&copy("email, a, b, UNIQUE (email, a), UNIQUE (a, b)"), "loses 1 t.UNIQUE_email"),
            (&copy("email COLLATE NOCASE UNIQUE, a UNIQUE, b"), ""),
            (&format!("{}; CREATE UNIQUE INDEX emails ON t (email)", copy("email, a UNIQUE, b")), ""),
            (&replace("id INTEGER PRIMARY KEY, email UNIQUE, a", "SELECT id, email, a FROM t"), ""),
            (
                "CREATE TABLE x AS SELECT * FROM t; DROP TABLE t; ALTER TABLE x RENAME TO t",
                "loses 1 t.UNIQUE_email; loses 1 t.UNIQUE_a_b; loses 1 t.PRIMARY_KEY",
            ),
        ],
    );
}

/// The rows of a table with the columns `a` and `b`, by their keys. The value 0 stands for NULL.
type Model = BTreeMap<u8, [u8; 2]>;

const MODEL_COLUMNS: [&str; 2] = ["a", "b"];

fn model_value(column: usize, value: u8) -> String {
    if value == 0 { "NULL".to_owned() } else { format!("'{}{value}'", MODEL_COLUMNS[column]) }
}

/// Applies a random statement to the model, and returns its key and its SQL.
fn write_randomly(random: &mut StdRng, table: &str, model: &mut Model) -> (u8, String) {
    let key = random.random_range(0..12);
    let row = [(); 2].map(|()| random.random_range(0..4));
    let sql = match random.random_range(0..4) {
        0 => {
            model.remove(&key);
            format!("DELETE FROM {table} WHERE k = {key}")
        }
        1 => {
            model.entry(key).and_modify(|old| old[1] = row[1]);
            format!("UPDATE {table} SET b = {} WHERE k = {key}", model_value(1, row[1]))
        }
        _ => {
            model.insert(key, row);
            format!("REPLACE INTO {table} VALUES ({}, {key}, {})", model_value(0, row[0]), model_value(1, row[1]))
        }
    };
    (key, sql)
}

/// What the comparison must find, in the form of [`Compared::summary`].
fn expected_summary(before: &Model, after: &Model, written: &BTreeSet<u8>) -> String {
    let pairs = |column: usize| -> Vec<(u8, u8)> {
        written.iter().filter_map(|key| Some((before.get(key)?[column], after.get(key)?[column]))).collect()
    };
    let mut lines = vec![("loses", before.keys().filter(|key| !after.contains_key(key)).count(), "t".to_owned())];
    for verb in ["erases", "collapses", "changes"] {
        for (column, name) in MODEL_COLUMNS.iter().enumerate() {
            let pairs = pairs(column);
            let is_shared = |old: u8, new: u8| pairs.iter().any(|other| other.1 == new && ![0, old].contains(&other.0));
            let counts = |(old, new): &&(u8, u8)| match verb {
                "erases" => *new == 0,
                "collapses" => *old != 0 && *new != 0 && is_shared(*old, *new),
                _ => true,
            };
            lines.push((
                verb,
                pairs.iter().filter(|(old, new)| old != new).filter(counts).count(),
                format!("t.{name}"),
            ));
        }
    }
    let lines = lines.into_iter().filter(|(_, count, _)| *count > 0);
    lines.map(|(verb, count, name)| format!("{verb} {count} {name}")).collect::<Vec<_>>().join("; ")
}

#[test]
fn random_migrations_are_judged_like_their_model() {
    const DEFINITIONS: [&str; 4] = [
        "(a, k INTEGER PRIMARY KEY, b)",
        "(a, k TEXT PRIMARY KEY, b)",
        "(a, k INT NOT NULL UNIQUE, b)",
        "(a, k, b, PRIMARY KEY (k DESC)) WITHOUT ROWID",
    ];
    for seed in 0..150 {
        let mut random = StdRng::seed_from_u64(seed);
        let definition = DEFINITIONS[random.random_range(0..DEFINITIONS.len())];
        let mut before = Model::new();
        let mut setup = vec![format!("CREATE TABLE t {definition}")];
        setup.extend((0..20).map(|_| write_randomly(&mut random, "t", &mut before).1));

        let is_replaced = random.random_bool(0.3);
        let mut after = before.clone();
        let mut written = BTreeSet::new();
        let mut migration = vec!["ALTER TABLE t RENAME TO u".to_owned()];
        if is_replaced {
            let definition = DEFINITIONS[random.random_range(0..3_usize)];
            migration = vec![format!("CREATE TABLE u {definition}; INSERT INTO u SELECT * FROM t ORDER BY b")];
            written.extend(before.keys().copied());
        }
        for _ in 0..random.random_range(0..12) {
            let (key, sql) = write_randomly(&mut random, "u", &mut after);
            written.insert(key);
            migration.push(sql);
        }
        let last = if is_replaced { "DROP TABLE t; ALTER TABLE u RENAME TO t" } else { "ALTER TABLE u RENAME a TO c" };
        migration.push(last.to_owned());
        let found = migrate(&setup.join(";"), &migration.join(";")).summary();
        assert_eq!(found, expected_summary(&before, &after, &written), "seed {seed}: {setup:?} {migration:?}");
    }
}
