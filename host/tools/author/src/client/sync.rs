//! Keeps a project's generated clients as a fresh clone would get them. Their folders may also have the author's own
//! files, so a record tells which ones builds have written.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Component, Path, PathBuf},
};

use super::{rust, typescript};
use crate::{BuildError, files::write, generated::GeneratedFolder};

const RECORD: &str = "clients.json";

/// Whether replacing the generated file `old` with `new` would drop a service. A module has the messages of the modules
/// that it calls, but not their services, so its version of their file must not replace their own.
pub(super) fn loses_service(old: &str, new: &str) -> bool {
    let has_service =
        |text: &str| [typescript::SERVICE_MARKER, rust::SERVICE_MARKER].iter().any(|mark| text.contains(mark));
    has_service(old) && !has_service(new)
}

/// Writes the files that differ, and removes those that only earlier builds had. Paths are relative to the `project`.
///
/// # Errors
///
/// Fails if a file cannot be written or removed.
pub fn sync_generated_files(project: &Path, files: &[(PathBuf, String)]) -> Result<(), BuildError> {
    let record = fs::read(project.join(".telegraft").join(RECORD)).unwrap_or_default();
    let old_record: BTreeMap<PathBuf, String> = serde_json::from_slice(&record).unwrap_or_default();
    let mut wanted = BTreeMap::<PathBuf, &str>::new();
    for (place, text) in files {
        let place: PathBuf = place.components().filter(|part| *part != Component::CurDir).collect();
        if !wanted.get(&place).is_some_and(|old| loses_service(old, text)) {
            wanted.insert(place, text);
        }
    }
    let read = |place: &Path| fs::read_to_string(project.join(place)).ok();
    let digest = |text: &str| telegraft_ports::Digest::of(text.as_bytes()).to_string();
    // Only a file that is still as an earlier build wrote it may be removed: the author may have edited the others.
    let untouched = old_record
        .iter()
        .filter(|(place, recorded_digest)| read(place).is_some_and(|text| digest(&text) == **recorded_digest));
    let unedited: BTreeSet<&PathBuf> = untouched.map(|(place, _)| place).collect();
    for stale in unedited.iter().filter(|place| !wanted.contains_key(place.as_path())).map(|place| project.join(place))
    {
        fs::remove_file(&stale).map_err(BuildError::at(&stale))?;
    }
    for (place, text) in &wanted {
        let is_kept = read(place).is_some_and(|old| {
            // Writing the same text again would make a development server reload the page.
            let is_unchanged = old == *text;
            is_unchanged || (!unedited.contains(place) && loses_service(&old, text))
        });
        if !is_kept {
            write(&project.join(place), text.as_bytes())?;
        }
    }
    let new_record: BTreeMap<PathBuf, String> = wanted.into_iter().map(|(place, text)| (place, digest(text))).collect();
    if new_record == old_record {
        return Ok(());
    }
    let record = serde_json::to_string(&new_record).map_err(|error| BuildError::invalid(project, error))?;
    GeneratedFolder::open(project)?.write(RECORD, &record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_clients_go_and_the_files_of_the_author_stay() {
        let project = tempfile::tempdir().unwrap();
        let at = |name: &str| project.path().join(name);
        let file = |name: &str, text: &str| (PathBuf::from(name), text.to_owned());
        let first = [file("a", typescript::SERVICE_MARKER), file("a", "messages"), file("old", ""), file("edited", "")];
        sync_generated_files(project.path(), &first).unwrap();
        assert_eq!(fs::read_to_string(at("a")).unwrap(), typescript::SERVICE_MARKER);
        fs::write(at("edited"), "mine").and(fs::write(at("own"), "mine")).unwrap();
        sync_generated_files(project.path(), &[file("./a", "messages")]).unwrap();
        assert_eq!(fs::read_to_string(at("a")).unwrap(), "messages");
        assert_eq!(["old", "edited", "own"].map(|name| at(name).exists()), [false, true, true]);
    }
}
