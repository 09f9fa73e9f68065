//! The alarms that modules have set. Owns when the earliest one is due (`next`), the entries that fire them (`firing`), and
//! the `requests` of operators.

pub mod firing;
pub mod next;
pub mod requests;
