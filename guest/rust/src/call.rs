//! The argument of a method: [`Query`] for a read, and [`Command`] for a write.

use std::{cell::Cell, ops::Deref};

use uuid::Uuid;

use crate::{
    Caller, Context, Failure, FromRow, FromValue, Ids, OutOfRange, Param, Random, Rows, Store, StoreError,
    first::limited, output::Output, rows::read_all,
};

/// Defines the methods that return the rows of a statement. Both [`Query`] and [`Command`] have them; each runs the
/// statement with its own function `run`.
macro_rules! by_rows {
    () => {
        /// Runs a statement, and returns all rows.
        ///
        /// # Errors
        ///
        /// The store's errors, and INTERNAL if the rows do not match the type. Both are bugs of the module.
        pub fn query_as<'p, R: FromRow>(
            &self,
            sql: &str,
            params: Result<impl AsRef<[Param<'p>]>, OutOfRange>,
        ) -> Result<Vec<R>, Failure> {
            read_all(self.run(sql, params?.as_ref())?, sql)
        }

        /// Runs a statement, and returns its first row; `None` if there is none. A SELECT without a LIMIT gets one.
        ///
        /// # Errors
        ///
        /// As `query_as`.
        pub fn query_optional<'p, R: FromRow>(
            &self,
            sql: &str,
            params: Result<impl AsRef<[Param<'p>]>, OutOfRange>,
        ) -> Result<Option<R>, Failure> {
            Ok(read_all(self.run(&limited(sql), params?.as_ref())?, sql)?.into_iter().next())
        }

        /// Runs a statement that always returns a row, for example with `count(*)`, and returns the first one.
        ///
        /// # Errors
        ///
        /// As `query_as`, and INTERNAL if there is no row.
        pub fn query_one<'p, R: FromRow>(
            &self,
            sql: &str,
            params: Result<impl AsRef<[Param<'p>]>, OutOfRange>,
        ) -> Result<R, Failure> {
            self.query_optional(sql, params)?.ok_or_else(|| Failure::internal(format!("not a single row: {sql}")))
        }

        /// Runs a statement with one column, and returns its value in the first row; `None` if there is no row. (A
        /// nullable column is itself an `Option`.)
        ///
        /// # Errors
        ///
        /// As `query_as`.
        pub fn query_value<'p, T: FromValue>(
            &self,
            sql: &str,
            params: Result<impl AsRef<[Param<'p>]>, OutOfRange>,
        ) -> Result<Option<T>, Failure> {
            Ok(self.query_optional::<(T,)>(sql, params)?.map(|(value,)| value))
        }

        /// Runs a statement, and returns all rows with the names of their columns, for SQL whose columns the module
        /// does not know.
        ///
        /// # Errors
        ///
        /// The store's errors.
        pub fn query_rows<'p>(
            &self,
            sql: &str,
            params: Result<impl AsRef<[Param<'p>]>, OutOfRange>,
        ) -> Result<Rows, StoreError> {
            self.run(sql, params?.as_ref())
        }
    };
}

/// The argument of a read: access to the tables, and to the time. It refuses statements that write, even if it comes
/// from a [`Command`].
///
/// Create `params` with [`params!`](macro@crate::params). A row of a result is a tuple or a struct ([`FromRow`]).
pub struct Query<'a> {
    pub(crate) store: &'a dyn Store,
    context: &'a Context,
}

impl<'a> Query<'a> {
    /// Creates the argument for a read of `store` at the entry `context`.
    pub fn new(store: &'a dyn Store, context: &'a Context) -> Self {
        Self { store, context }
    }

    by_rows!();

    fn run(&self, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError> {
        self.store.select(sql, params)
    }

    /// The time of the entry, in microseconds since the Unix epoch. The leader sets it when it proposes the entry.
    /// Never smaller than in an earlier entry. A read has the time of its host's clock, unless the newest entry's is
    /// later.
    pub fn now_us(&self) -> u64 {
        self.context.time_us
    }

    /// Index of the entry in the machine's log; in a read, that of the newest entry.
    pub fn index(&self) -> u64 {
        self.context.index
    }

    /// Who made this write or read, as the host has verified. Anonymous in migrations.
    pub fn caller(&self) -> &'a Caller {
        self.context.caller()
    }

    /// The value that an operator has given the machine's setting with this name. It changes at an entry of the log.
    // Not a function of `Store` in a component, so that only a module that uses settings imports them.
    #[inline(always)]
    pub fn setting(&self, name: &str) -> Option<String> {
        #[cfg(target_family = "wasm")]
        return crate::bindings::telegraft::machine::settings::get(name);
        #[cfg(not(target_family = "wasm"))]
        self.store.setting(name)
    }

    /// Refuses a caller that does not have this role: `cx.require_role("admin")?`.
    ///
    /// # Errors
    ///
    /// UNAUTHENTICATED if the caller is anonymous, otherwise PERMISSION_DENIED.
    pub fn require_role(&self, role: &str) -> Result<(), Failure> {
        self.caller().require_role(role)
    }
}

/// The argument of a write: has everything that a [`Query`] has, and can also write, emit events, set alarms, make
/// calls, and create ids and random numbers. All changes are rolled back if the method returns a [`Failure`].
///
/// Its functions for rows also accept statements that write, with `RETURNING`.
pub struct Command<'a> {
    query: Query<'a>,
    /// The ids, and the number of random sequences, that the method has used.
    ids: Cell<Option<Ids>>,
    sequences: Cell<u64>,
    /// The name of the module, if `module!` has made this call.
    module: Option<&'static str>,
}

impl<'a> Command<'a> {
    /// Creates the argument for a write to `store`, in the entry `context`.
    pub fn new(store: &'a dyn Store, context: &'a Context) -> Self {
        Self { query: Query::new(store, context), ids: Cell::new(None), sequences: Cell::new(0), module: None }
    }

    /// Says which module writes, so that its records of migrations are told from those of other modules.
    #[doc(hidden)]
    #[must_use]
    pub fn for_module(mut self, name: &'static str) -> Self {
        self.module = Some(name);
        self
    }

    pub(crate) fn module_name(&self) -> Option<&'static str> {
        self.module
    }

    /// Runs one statement, and returns the number of rows it changed; 0 for DDL.
    ///
    /// # Errors
    ///
    /// See [`StoreError`], which `?` converts into a [`Failure`]. A constraint violation has its own variant; if it is
    /// an expected outcome, `ON CONFLICT … DO NOTHING` and the number of rows are simpler.
    pub fn execute<'p>(
        &self,
        sql: &str,
        params: Result<impl AsRef<[Param<'p>]>, OutOfRange>,
    ) -> Result<u64, StoreError> {
        self.query.store.execute(sql, params?.as_ref())
    }

    by_rows!();

    fn run(&self, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError> {
        self.query.store.query(sql, params)
    }

    /// Passes an output to the host, or in a native test to the store.
    #[inline(always)]
    pub(crate) fn output(&self, output: Output<'_>) {
        #[cfg(target_family = "wasm")]
        output.send();
        #[cfg(not(target_family = "wasm"))]
        self.query.store.record(output);
    }

    /// Creates an id: a UUIDv7 (RFC 9562) with the entry's time, unique, and the same on every replica.
    pub fn new_id(&self) -> Uuid {
        let mut ids = self.ids.take().unwrap_or_else(|| self.query.context.ids());
        let id = ids.draw();
        self.ids.set(Some(ids));
        id
    }

    /// Random numbers, the same on every replica. Each call starts a new sequence. None reveals another.
    pub fn random(&self) -> Random {
        let stream = self.sequences.get();
        self.sequences.set(stream + 1);
        Random::new(self.query.context, stream)
    }
}

/// A write can also read: functions that take a `&Query` work for both, and cannot write in either.
impl<'a> Deref for Command<'a> {
    type Target = Query<'a>;

    fn deref(&self) -> &Query<'a> {
        &self.query
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FailureCode, MemoryStore, params};

    const CONTEXT: Context = Context { index: 9, time_us: 1_700_000_000_000_000, entropy: (1, 2), caller: None };

    #[test]
    fn rows_can_be_read_in_five_ways() {
        let store = MemoryStore::open().unwrap();
        let command = Command::new(&store, &CONTEXT);
        command.execute("CREATE TABLE t (id BLOB, n INTEGER) STRICT", params![]).unwrap();
        let id = command.new_id();
        for n in [1_i64, 2, 3] {
            assert_eq!(command.execute("INSERT INTO t VALUES (?1, ?2)", params![id, n]).unwrap(), 1);
        }
        let query: &Query<'_> = &command;
        let all: Vec<(Uuid, i64)> =
            query.query_as("SELECT id, n FROM t WHERE n > ?1 ORDER BY n", params![1_i64]).unwrap();
        assert_eq!(all, [(id, 2), (id, 3)]);
        let none: Option<(i64,)> = query.query_optional("SELECT n FROM t WHERE n > ?1", params![3_i64]).unwrap();
        assert_eq!(none, None);
        assert_eq!(query.query_one::<(u64, i64)>("SELECT count(*), sum(n) FROM t", params![]).unwrap(), (3, 6));
        assert_eq!(query.query_value::<u64>("SELECT max(n) FROM t", params![]).unwrap(), Some(3));
        assert_eq!(query.query_value::<u64>("SELECT n FROM t WHERE n > 3", params![]).unwrap(), None);
        let failure = query.query_one::<(i64,)>("SELECT n FROM t WHERE n > 3", params![]).unwrap_err();
        assert_eq!(
            (failure.code, &*failure.message),
            (FailureCode::Internal, "not a single row: SELECT n FROM t WHERE n > 3")
        );
        let rows = query.query_rows("SELECT * FROM t WHERE n > 2", params![]).unwrap();
        assert_eq!((rows.columns, rows.values.len()), (vec!["id".to_owned(), "n".to_owned()], 2));
        let returned = query.query_value::<u64>("SELECT n FROM t WHERE n = ?1", params![u64::MAX]).unwrap_err();
        assert_eq!(returned.code, FailureCode::ResourceExhausted);
        let constraint = command.execute("INSERT INTO t VALUES (?1, 'x')", params![id]).unwrap_err();
        assert!(matches!(constraint, StoreError::Constraint(_)), "{constraint:?}");
    }

    #[test]
    fn a_command_can_write_for_rows_and_its_query_cannot() {
        let store = MemoryStore::open().unwrap();
        let command = Command::new(&store, &CONTEXT);
        command.execute("CREATE TABLE t (n INTEGER) STRICT", params![]).unwrap();
        let insert = "INSERT INTO t VALUES (?1) RETURNING n";
        assert_eq!(command.query_value::<u64>(insert, params![1_i64]).unwrap(), Some(1));
        let query: &Query<'_> = &command;
        // One statement is compiled already, the other is not.
        for sql in [insert, "DELETE FROM t WHERE n = ?1 RETURNING n"] {
            let refused = query.query_rows(sql, params![1_i64]).unwrap_err();
            assert!(matches!(&refused, StoreError::Denied(why) if why.contains("`execute`")), "{refused:?}");
        }
        assert_eq!(query.query_as::<(u64,)>("SELECT n FROM t", params![]).unwrap(), [(1,)]);
    }

    #[test]
    fn ids_and_random_numbers_depend_only_on_the_entry() {
        let store = MemoryStore::open().unwrap();
        let command = Command::new(&store, &CONTEXT);
        let mut ids = CONTEXT.ids();
        assert_eq!([command.new_id(), command.new_id()], [ids.draw(), ids.draw()]);
        assert_eq!((command.now_us(), command.index()), (1_700_000_000_000_000, 9));
        let again = Command::new(&store, &CONTEXT);
        let drawn = [command.random().draw(), command.random().draw()];
        assert_eq!(drawn, [again.random().draw(), again.random().draw()]);
        assert_ne!(drawn[0], drawn[1]);
    }
}
