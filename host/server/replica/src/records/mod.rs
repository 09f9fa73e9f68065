//! What a host records about its machines, for operators. Nothing here affects what the host does.
//!
//! | file | owns |
//! |---|---|
//! | `guests` | the lines and slow calls of the guests |
//! | `outcomes` | how entries have ended, and failed reads |
//! | `journal` | these and the lines of all machines |
//! | `entries` | the traced log entries |

pub mod entries;
pub mod guests;
pub mod journal;
pub mod outcomes;
