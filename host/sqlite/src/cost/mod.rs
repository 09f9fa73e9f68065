//! The cost of statements: their compilation, VM steps weighted by the reach of values and by the offset of columns,
//! the work of functions, bytes of temporary files, and keys of indexes.

mod clauses;
pub(crate) mod compiling;
mod expansion;
pub(crate) mod keys;
pub(crate) mod meter;
pub(crate) mod offsets;
pub(crate) mod pages;
pub(crate) mod reach;
pub(crate) mod temporary;
pub(crate) mod tokens;
