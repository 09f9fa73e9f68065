//! Protection from overload (docs/operating/overload.md). Owns the bounds, and the accounts that decide whether a call
//! is admitted. The API (`checks::admission`) applies them to requests and replies.
//!
//! | file | owns |
//! |---|---|
//! | `bounds` | the names of the bounds, and what each has refused |
//! | `memory` | the memory of waiting requests and replies, by connection |
//! | `pressure` | how much of its budget the process uses |
//! | `queue_time` | refusal of calls that would wait too long |

pub mod bounds;
pub mod memory;
pub mod own_writes;
pub mod pressure;
pub mod queue_time;
