//! What people do with a machine's data. Each request stands alone, so this feature is told nothing about replicas.
//!
//! | file | owns |
//! |---|---|
//! | `select`, `rows` | SQL statements that read; those that write, and the batches of imports |
//! | `export` | a machine's data as a file |
//! | `entries`, `explain` | what people see of a log's entries, and of one that is applied again |

#![deny(unsafe_code)]

pub mod entries;
pub mod explain;
pub mod export;
mod insertion;
pub mod rows;
pub mod select;
