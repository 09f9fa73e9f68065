//! The store of a module: SQLite through the host's WIT interface, or in memory for native tests.

pub use crate::bindings::telegraft::machine::store::Rows;
use crate::{Failure, FromRow, Param, StoreError, first::limited, rows};

/// A SQLite database: the host's through the WIT interface, or one in memory for native tests.
pub trait Store {
    /// Runs one statement, and returns the number of rows it changed; 0 for DDL.
    ///
    /// # Errors
    ///
    /// See [`StoreError`], which `?` converts into a [`Failure`].
    fn execute(&self, sql: &str, params: &[Param<'_>]) -> Result<u64, StoreError>;

    /// Runs one statement, and returns its rows. In a write the statement may write too, with RETURNING.
    ///
    /// # Errors
    ///
    /// See [`StoreError`], which `?` converts into a [`Failure`].
    fn query(&self, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError>;

    /// Runs one statement that must not write, and returns its rows.
    ///
    /// # Errors
    ///
    /// See [`StoreError`]; `Denied` for a statement that writes.
    fn select(&self, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError>;

    /// Takes an event, a change of an alarm or a call, in a native test.
    #[cfg(not(target_family = "wasm"))]
    #[doc(hidden)]
    fn record(&self, _: crate::output::Output<'_>) {}

    /// Takes a call of the import `replies`, in a native test.
    #[cfg(not(target_family = "wasm"))]
    #[doc(hidden)]
    fn record_wish(&self, _: Wish) {}

    /// The values of the import `continuity`, in a native test.
    #[cfg(not(target_family = "wasm"))]
    #[doc(hidden)]
    fn continuity(&self) -> Continuity {
        Continuity::default()
    }

    /// Makes a request about a file, in a native test.
    #[cfg(not(target_family = "wasm"))]
    #[doc(hidden)]
    fn use_file(&self, _: &str, _: &[Param<'_>]) -> Vec<crate::Value> {
        Vec::new()
    }

    /// The value of a setting, in a native test.
    #[cfg(not(target_family = "wasm"))]
    #[doc(hidden)]
    fn setting(&self, _: &str) -> Option<String> {
        None
    }
}

impl dyn Store + '_ {
    /// Runs a SQL query, and returns all rows, each as a tuple of its columns, or as a struct that [`row!`](crate::row)
    /// declares.
    ///
    /// # Errors
    ///
    /// The store's errors, and INTERNAL if a column does not match its type.
    pub fn all<R: FromRow>(&self, sql: &str, params: &[Param<'_>]) -> Result<Vec<R>, Failure> {
        rows::read_all(self.query(sql, params)?, sql)
    }

    /// Runs a SQL query, and returns its first row; `None` if there is none. A SELECT without a LIMIT gets `LIMIT 1`.
    ///
    /// # Errors
    ///
    /// As `all`.
    pub fn first<R: FromRow>(&self, sql: &str, params: &[Param<'_>]) -> Result<Option<R>, Failure> {
        Ok(rows::read_all(self.query(&limited(sql), params)?, sql)?.into_iter().next())
    }
}

/// One call of the import `replies`, in a native test.
#[cfg(not(target_family = "wasm"))]
#[derive(Debug)]
pub enum Wish {
    Wait,
    AnswerWith { method: &'static str, request: Vec<u8> },
    SetStatus(WishedStatus),
}

/// The gRPC code and the details for the failure of a call.
#[cfg(not(target_family = "wasm"))]
#[derive(Clone, Debug)]
pub struct WishedStatus {
    pub code: u32,
    pub details: Vec<prost_types::Any>,
}

/// The values of the import `continuity`, in a native test.
#[cfg(not(target_family = "wasm"))]
#[derive(Clone, Copy, Debug, Default)]
pub struct Continuity {
    pub serving_since_us: u64,
    pub generation: u64,
}

/// The store of the host.
#[cfg(target_family = "wasm")]
pub(crate) struct HostStore;

#[cfg(target_family = "wasm")]
impl Store for HostStore {
    fn execute(&self, sql: &str, params: &[Param<'_>]) -> Result<u64, StoreError> {
        crate::bindings::telegraft::machine::store::execute(sql, params)
    }

    fn query(&self, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError> {
        crate::bindings::telegraft::machine::store::query(sql, params)
    }

    fn select(&self, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError> {
        crate::bindings::telegraft::machine::store::select(sql, params)
    }
}
