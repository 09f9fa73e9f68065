//! The first step of a build: the library derives the `.proto` files of the module and of those that it calls, unless
//! they have written ones. That needs no other module's service, so two modules can call each other.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use crate::{
    BuildError, MANIFEST_FILE, Manifest,
    generated::GeneratedFolder,
    javascript::{self, managers::LOCK_FILES, process::BuildProcess},
    service, update,
};

const LOCK: &str = "service.lock";
/// In `.telegraft`: the list of the sources from which the service was derived.
const SOURCES: &str = "service.json";

/// Derives the services of the called modules whose sources have changed. `running` has their processes, by their
/// folders.
pub(crate) fn derive_callee_services(
    project: &Path,
    manifest: &Manifest,
    running: &mut BTreeMap<PathBuf, Option<BuildProcess>>,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    for called in &manifest.calls {
        let Some(folder) = project.join(called).canonicalize().ok().filter(|place| place.is_dir()) else { continue };
        let other = Manifest::load(&folder)?;
        if service::is_derived(&other)
            && !GeneratedFolder::open(&folder)?.is_made_from("service", &[&inputs_fingerprint(&folder, &other)])
        {
            say(&format!("Deriving the service of {}", called.display()));
            update::complete_checkout(&folder, &other, say)?;
            derive_own_service(&folder, &other, running.entry(folder.clone()).or_default(), say).map_err(
                |mut error| {
                    // Its messages name files relative to its own folder.
                    if let BuildError::ToolFailed { tool, .. } = &mut error {
                        *tool = format!("{tool} for {}", called.display());
                    }
                    error
                },
            )?;
        }
    }
    Ok(())
}

/// Derives a module's service, unless it has a written one.
pub(crate) fn derive_own_service(
    project: &Path,
    manifest: &Manifest,
    running: &mut Option<BuildProcess>,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    if !service::is_derived(manifest) {
        return Ok(());
    }
    let generated = GeneratedFolder::open(project)?;
    let folder = generated.clear("written")?;
    // A module that changes from a written service to a derived one keeps its names and field numbers: the library
    // reads the old descriptors when it creates the lock file.
    if !project.join(LOCK).exists()
        && let Some(proto) = find_written_service(project, manifest)?
    {
        say(&format!("{LOCK} takes its names and numbers from {}, which you can then delete", proto.display()));
        let written = Manifest { proto: vec![proto], calls: Vec::new(), ..manifest.clone() };
        let descriptors = service::file_descriptor_set(project, &written)?;
        fs::create_dir_all(&folder)
            .and_then(|()| fs::write(folder.join("descriptors"), descriptors))
            .map_err(BuildError::at(&folder))?;
    }
    let before = sources_fingerprint(project);
    let no_output_file = None;
    javascript::build(project, manifest, no_output_file, running, &mut None, say)?;
    // If a source was saved during the build, the service may lack that edit. It then gets an empty stamp, so that the
    // next build derives it again.
    let is_current = sources_fingerprint(project) == before;
    for (from, to) in [("service.proto", service::derived_file(manifest)), ("read.json", SOURCES.to_owned())] {
        let text = fs::read_to_string(generated.path(from)).map_err(BuildError::at(generated.path(from)))?;
        if fs::read_to_string(generated.path(&to)).ok().as_ref() != Some(&text) {
            generated.write(&to, &text)?;
        }
    }
    let inputs = if is_current { inputs_fingerprint(project, manifest) } else { String::new() };
    generated.record_inputs("service", &[&inputs])
}

fn digests(files: impl Iterator<Item = PathBuf>) -> String {
    files.map(|file| telegraft_ports::Digest::of(&fs::read(file).unwrap_or_default()).to_string()).collect()
}

/// A text that changes with the sources from which the service was last derived.
fn sources_fingerprint(project: &Path) -> String {
    let listed = fs::read(project.join(".telegraft").join(SOURCES)).unwrap_or_default();
    let files: Vec<String> = serde_json::from_slice(&listed).unwrap_or_default();
    digests(files.iter().filter(|file| file.as_str() != LOCK).map(|file| project.join(file)))
}

/// A text that changes whenever the service has to be derived again.
fn inputs_fingerprint(project: &Path, manifest: &Manifest) -> String {
    let folder = project.canonicalize().unwrap_or_else(|_| project.to_owned());
    let own = [
        folder.join(MANIFEST_FILE),
        folder.join(LOCK),
        folder.join(".telegraft").join(service::derived_file(manifest)),
    ];
    let packages = folder.ancestors().flat_map(|above| LOCK_FILES.map(|name| above.join(name)));
    format!(
        "{} {} {}",
        env!("CARGO_PKG_VERSION"),
        sources_fingerprint(project),
        digests(own.into_iter().chain(packages))
    )
}

/// Finds the handwritten `.proto` file with a service in the module's folder of `.proto` files, and returns its path
/// relative to the module. Files of called modules do not count. Fails if there are several.
fn find_written_service(project: &Path, manifest: &Manifest) -> Result<Option<PathBuf>, BuildError> {
    let canonical = |place: &PathBuf| project.join(place).canonicalize().ok();
    let has_service =
        |text: String| text.split(['\n', ';']).any(|part| part.split_whitespace().next() == Some("service"));
    let mut pending_folders = vec![manifest.proto_root.clone()];
    let mut service_files = Vec::new();
    while let Some(folder) = pending_folders.pop() {
        for entry in fs::read_dir(project.join(&folder)).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let place = folder.join(entry.file_name());
            if name.to_string_lossy().starts_with('.') || name == "node_modules" {
                continue;
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending_folders.push(place);
            } else if place.extension().is_some_and(|ending| ending == "proto")
                && manifest.calls.iter().all(|called| canonical(called) != canonical(&place))
                && telegraft_ports::input::text(&entry.path()).is_ok_and(has_service)
            {
                service_files.push(place);
            }
        }
    }
    if service_files.len() > 1 {
        let why = format!(
            "several files have a service, and {LOCK} continues only one: name the others in `calls`, or remove them"
        );
        return Err(BuildError::invalid(project.join(&manifest.proto_root), why));
    }
    Ok(service_files.pop())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn module() -> (tempfile::TempDir, Manifest) {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(MANIFEST_FILE), "name = \"desk\"\nlanguage = \"typescript\"").unwrap();
        let manifest = Manifest::load(folder.path()).unwrap();
        (folder, manifest)
    }

    #[test]
    fn a_lock_continues_the_one_written_service_that_is_not_called() {
        let (folder, manifest) = module();
        assert_eq!(find_written_service(folder.path(), &manifest).unwrap(), None);
        fs::create_dir_all(folder.path().join("proto/v1")).unwrap();
        for (name, text) in [("v1/desk", "service Desk {}"), ("mail", "service Mail {}"), ("types", "// no service")] {
            fs::write(folder.path().join(format!("proto/{name}.proto")), text).unwrap();
        }
        assert!(format!("{:?}", find_written_service(folder.path(), &manifest)).contains("several files"));
        let calling = Manifest { calls: vec!["./proto/mail.proto".into()], ..manifest };
        assert_eq!(find_written_service(folder.path(), &calling).unwrap(), Some(PathBuf::from("proto/v1/desk.proto")));
    }

    #[test]
    fn a_called_service_is_derived_again_only_after_an_edit_of_its_inputs() {
        let (folder, manifest) = module();
        GeneratedFolder::open(folder.path()).unwrap().write(SOURCES, "[\"module.ts\"]").unwrap();
        for (file, counts) in [("module.ts", true), (LOCK, true), ("package-lock.json", true), ("README.md", false)] {
            let before = inputs_fingerprint(folder.path(), &manifest);
            fs::write(folder.path().join(file), "edited").unwrap();
            assert_eq!(inputs_fingerprint(folder.path(), &manifest) != before, counts, "{file}");
        }
    }
}
