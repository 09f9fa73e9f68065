//! The module for tests of deployments that migrate. Each file in `examples` is a version of it, with some of these
//! migrations. Each migration and each downgrade adds a row to the table `runs`, which no downgrade removes.

#![deny(unsafe_code)]

/// The generated messages and service.
pub mod proto {
    telegraft_guest::include_proto!("ledger.v1");
}

use proto::{Ledger, NewEntry, Nothing, Report};
use telegraft_guest::{Command, Failure, Migration, Query, params};

/// Creates the tables.
pub const ENTRIES: Migration = Migration::new(&[
    "CREATE TABLE entries (amount INTEGER NOT NULL)",
    "CREATE TABLE runs (name TEXT NOT NULL)",
    "INSERT INTO runs VALUES ('entries')",
])
.named("entries");

/// Changes each row, so a row shows whether it has missed this migration, or has had it twice.
pub const CENTS: Migration =
    Migration::new(&["UPDATE entries SET amount = amount * 100", "INSERT INTO runs VALUES ('cents')"])
        .named("cents")
        .down(&["UPDATE entries SET amount = amount / 100", "INSERT INTO runs VALUES ('undo cents')"]);

/// Replaces the table, and loses nothing.
pub const KINDS: Migration = Migration::new(&[
    "CREATE TABLE entries_new (kind TEXT NOT NULL DEFAULT 'sale', amount INTEGER NOT NULL CHECK (amount >= 0))",
    "INSERT INTO entries_new (amount) SELECT amount FROM entries",
    "DROP TABLE entries",
    "ALTER TABLE entries_new RENAME TO entries",
    "INSERT INTO runs VALUES ('kinds')",
])
.named("kinds")
.down(&["ALTER TABLE entries DROP COLUMN kind", "INSERT INTO runs VALUES ('undo kinds')"]);

/// Loses data in those machines that have an entry of 0 euros.
pub const PURGE: Migration =
    Migration::new(&["DELETE FROM entries WHERE amount = 0", "INSERT INTO runs VALUES ('purge')"]).named("purge");

/// How the code of the versions differs.
pub trait Version: telegraft_guest::Module {
    /// The amount that stands for one euro.
    const EURO: i64;
}

impl<V: Version> Ledger for V {
    fn add(cx: &Command<'_>, entry: NewEntry) -> Result<Nothing, Failure> {
        cx.execute("INSERT INTO entries (amount) VALUES (?1 * ?2)", params![entry.euros, V::EURO])?;
        Ok(Nothing {})
    }

    fn show(cx: &Query<'_>, _: Nothing) -> Result<Report, Failure> {
        let runs = cx.query_as::<(String,)>("SELECT name FROM runs ORDER BY rowid", params![])?;
        let recorded =
            cx.query_as::<(String,)>("SELECT name FROM telegraft_migrations ORDER BY position", params![])?;
        let amounts = cx.query_as::<(i64,)>("SELECT amount FROM entries ORDER BY amount", params![])?;
        Ok(Report {
            version: V::VERSION.to_owned(),
            runs: runs.into_iter().map(|row| row.0).collect(),
            recorded: recorded.into_iter().map(|row| row.0).collect(),
            amounts: amounts.into_iter().map(|row| row.0).collect(),
        })
    }
}

/// Exports a version of the module.
#[macro_export]
macro_rules! export_version {
    (name: $name:literal, euro: $euro:literal, migrations: $migrations:expr) => {
        const MIGRATIONS: &[telegraft_guest::Migration] = &$migrations;

        /// This version.
        pub struct LedgerModule;

        impl $crate::Version for LedgerModule {
            const EURO: i64 = $euro;
        }

        telegraft_guest::module!(LedgerModule {
            name: "ledger",
            version: $name,
            migrations: MIGRATIONS,
            services: [$crate::proto::LedgerService],
            downgrade: |command, to_schema| telegraft_guest::downgrade(command, to_schema, MIGRATIONS),
        });
    };
}
