//! Bundles: files that hold the newest log entries of many machines, so that one request saves them all.
//!
//! A bundle is only a stopgap. Each machine's entries are later written again as a segment in its own folder, and the
//! bundle is removed. So an idle or dropped machine keeps no other machine's data alive.
//!
//! A machine's *part* of a bundle is encrypted with a key that is a file in that machine's folder. The encryption serves
//! only deletion: once the key is removed, the machine's entries are gone from all bundles. The key's name also tells a
//! reader which bundles to look at, and a machine without a key has nothing in any.
//!
//! | name | what |
//! |---|---|
//! | `_log-CLUSTER/WRITER-NUMBER-END-HEAD.bundle` | a [bundle](BundleFile) |
//! | `MACHINE/log-ORIGIN/key-FIRST-WRITER-NUMBER` | a [key](KeyFile) |
//!
//! No name is written twice, so a bucket may refuse to overwrite objects.

mod format;
mod names;
mod reader;

pub use self::{
    format::{BundleBuilder, BundleKey, TableRow},
    names::{BundleFile, KEY_BUNDLES_MAX, KeyFile, WriterId, bundles_location},
    reader::{ArchivedLog, BundleCache, BundleFolder, BundledPart, SegmentCopy},
};
