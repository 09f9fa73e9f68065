//! Constant bounds that several parts of this crate use. All of them decide results.

pub use telegraft_ports::limits::SQL_BYTES_MAX;

/// Maximum compilation cost, in steps, of statements that are cached in compiled form: 256 of the longest statements
/// would take gigabytes.
pub(crate) const COMPILING_STEPS_CACHED_MAX: u64 = 2 << 10;

/// Maximum number of arguments of a function call. Several functions concatenate all arguments before they check the
/// size of the result.
pub(crate) const FUNCTION_ARGUMENTS_MAX: i32 = 32;

/// SQLite's own maximum length of a value, in bytes. It applies to the host.
pub(crate) const VALUE_BYTES_HOST: i32 = 1_000_000_000;

/// Maximum bytes of all of a guest's definitions (tables, indexes, views, triggers). Each connection keeps them parsed,
/// which takes a multiple of that in memory.
pub(crate) const SCHEMA_BYTES_MAX: i64 = 4 << 20;

/// Bytes that each definition counts in addition to its text.
pub(crate) const DEFINITION_BYTES: i64 = 1 << 10;

/// Bytes of the schema, counted like [`SCHEMA_BYTES_MAX`], that are read again for one step.
pub(crate) const SCHEMA_BYTES_PER_STEP: i64 = 64;
