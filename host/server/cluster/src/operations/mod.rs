//! What operators do to a machine as a whole.
//!
//! | file | owns |
//! |---|---|
//! | `operation`, `replacing` | how a machine is created, restored, renamed and dropped; whether it can replace another |
//! | `requests` | operators' requests with several steps |
//! | `shrink` | how a replica gives its free pages back to the disk |
//! | `survivor` | a replica that may have lost its majority |

pub mod operation;
mod replacing;
pub mod requests;
pub mod shrink;
pub mod survivor;
