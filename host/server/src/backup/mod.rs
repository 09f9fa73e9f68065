//! Backups and archives of logs that the host writes by itself, and restores. `telegraft-backup` has their locations.
//!
//! | module | owns |
//! |---|---|
//! | `schedule` | backups at intervals |
//! | `archive` | the archives of logs |
//! | `records` | the cluster's records in backups, and their restoration |
//! | `recorder` | the files of these in `backups.folder` |
//! | `place` | the files of one machine in `backups.folder` |
//! | `source` | the replica from which a backup comes, on this host or on another one |
//! | `status` | what is known of the newest backups and archives |
//! | `restores` | the backups from which machines are being created |
//! | `send` | backups that clients ask for |

pub mod archive;
mod place;
mod recorder;
pub mod records;
pub mod restores;
pub mod schedule;
pub mod send;
mod source;
pub mod status;
