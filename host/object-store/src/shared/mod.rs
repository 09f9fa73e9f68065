//! Scheduled backups that share their data. The file of such a backup is a [`Recipe`] for the bytes of a complete one.
//! It names compressed chunks in the machine's *packs*, and the cluster's modules. Only a repair writes
//! such a file again, with the bytes that it had.
//!
//! A pack stays as long as any backup needs one of its chunks. But a deleted row must become unreadable when the last
//! backup that contains it is removed. So each chunk is encrypted with its own random key, which only the recipes that
//! use the chunk have. The encryption serves only this deletion: whoever can read a recipe can read its data.
//!
//! | module | owns |
//! |---|---|
//! | `recipe` | the formats |
//! | `packer` | takes a complete backup apart |
//! | `assemble` | puts it together again |
//! | `chunk_reader` | reads single chunks, for a rebuild |
//! | `repair` | writes lost chunks again |

mod assemble;
mod chunk_reader;
mod packer;
mod recipe;
mod repair;

pub use self::{
    assemble::{open_backup, read_module},
    chunk_reader::{ChunkRead, ChunkReader, FetchedCopies},
    packer::{Packer, SharedFile},
    recipe::{BackupContent, Dependencies, EntryMark, Pack, Recipe, has_recipe},
    repair::{Donor, PackRepair},
};
