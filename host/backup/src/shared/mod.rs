//! Scheduled backups that share their data. The file of such a backup is a [`Recipe`] for the bytes of a complete one. It names
//! compressed chunks in the machine's *packs*, and the cluster's modules. No such file is ever changed.
//!
//! A pack stays while a backup needs one of its chunks, but a deleted row must go with the last backup that has it. So each chunk
//! is encrypted with a random key, which only the recipes with that chunk have. This keeps nothing from a reader of those.
//!
//! | module | owns |
//! |---|---|
//! | `recipe` | the formats |
//! | `packer` | takes a complete backup apart |
//! | `assemble` | puts it together again |

mod assemble;
mod packer;
mod recipe;

pub use self::{
    assemble::{ChunkReader, open_backup, read_module},
    packer::{Packer, Shared},
    recipe::{Found, Needs, Pack, Recipe, has_recipe},
};
