//! The rows of a table as CSV and JSON Lines. A [`Writer`] writes them so that a [`Reader`] that removes [`Guards`]
//! gives the same values, and a reader also takes CSV as spreadsheets save it. Both work on streams, in constant memory.
//! The crate knows neither SQLite nor the cluster: its caller describes the table's [`Column`]s.
//!
//! A reader never guesses. If a value has two meanings, and neither an option nor another value of its column decides,
//! the [`BadInput`] names the line, the column and the flag of `telegraft import`. docs/operating/export.md describes
//! the written forms, and docs/operating/import.md what is read.
//!
//! | module | owns |
//! |---|---|
//! | `value` | values, columns, and the kind of a column |
//! | `guard` | the `'` that marks a text |
//! | `numbers`, `dates` | their spellings |
//! | `write` | both formats, written |
//! | `read` | both formats, read |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod dates;
mod guard;
mod numbers;
mod read;
mod value;
mod write;

pub use self::{
    dates::DateOrder,
    guard::is_formula,
    numbers::Decimal,
    read::{
        Reader,
        errors::{BadInput, ReadError},
        lines::Encoding,
        options::{Guards, Options, QuotingRules},
        row::{FilledColumn, Row},
    },
    value::{Column, Format, Kind, Value, ValueRef},
    write::{Style, Writer, distinct_names},
};
