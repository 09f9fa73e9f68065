//! Plans restores, and computes their states on this computer, from backups and archived logs. It calls no cluster, and
//! prints nothing: the caller sends the states and the records, and shows the progress, warnings and errors.
//!
//! | modules | own |
//! |---|---|
//! | [`mod@file`], [`contents`], [`stream`], [`compression`] | reading and checking a backup |
//! | [`points`], [`scheduled`] | the scheduled backups of one machine, and of a whole cluster |
//! | [`check`] | reading all scheduled backups and segments of a machine, to find damage |
//! | [`segments`] | reading the archived entries of a machine, from segments and from bundles |
//! | [`plan`], [`records`] | the machines and the records that a restore begins with |
//! | [`arrival`] | the machines that the receiving cluster keeps, and whether they fit the restored ones |
//! | [`projects`] | whether a project's page and routes belong to the active modules |
//! | [`timeline`], [`consistent_cut`], [`alignment`] | the states at which machines agree about the calls between them |
//! | [`roll_forward`], [`replay`], [`scratch`] | the state at a point, and its temporary files |
//! | `confirmation` | how far the archive's digests confirm a replay, and which entries differ |

#![forbid(unsafe_code)]

pub mod alignment;
pub mod arrival;
pub mod check;
pub mod compression;
mod confirmation;
pub mod consistent_cut;
pub mod contents;
pub mod error;
pub mod file;
pub mod plan;
pub mod points;
pub mod projects;
pub mod records;
pub mod replay;
pub mod roll_forward;
pub mod scheduled;
pub mod scratch;
pub mod segments;
pub mod stream;
pub mod timeline;
