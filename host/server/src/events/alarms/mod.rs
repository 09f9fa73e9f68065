//! The alarms that modules have set. Owns when the earliest one is due (`next`), and the entries that fire them (`firing`).

pub mod firing;
pub mod next;
