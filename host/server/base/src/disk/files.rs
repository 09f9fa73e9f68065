//! Atomic replacement of the data folder's small files: after a crash, a file has either its old or its new content.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use serde::Serialize;

/// Replaces a file by the JSON of `content`, atomically and durably. Creates the folder if necessary.
pub fn replace_file(folder: &Path, name: &str, content: &impl Serialize) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let new = folder.join(format!("{name}.new"));
    let mut file = File::create(&new)?;
    file.write_all(&serde_json::to_vec_pretty(content)?)?;
    file.write_all(b"\n")?;
    file.sync_all()?;
    fs::rename(new, folder.join(name))?;
    File::open(folder)?.sync_all()
}
