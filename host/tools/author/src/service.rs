//! The descriptors of a project's protobuf service, compiled in this process: `protoc` is not
//! needed. The same code compiles them for modules in Rust.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use telegraft_guest_build::Builder;

use crate::{BuildError, Language, MANIFEST_FILE, Manifest};

/// Whether the build derives a module's service from its functions.
pub fn is_derived(manifest: &Manifest) -> bool {
    matches!(manifest.language, Language::Typescript | Language::Javascript) && manifest.proto.as_os_str().is_empty()
}

/// The place in `.telegraft` from which a derived service is compiled. Protobuf and clients tell files apart by their
/// names.
pub(crate) fn derived_file(manifest: &Manifest) -> String {
    format!("proto/{}.proto", manifest.name.replace('-', "_"))
}

/// The folder to which a module's imports are relative, and its `.proto` file.
fn proto_root_and_file(project: &Path, manifest: &Manifest) -> (PathBuf, PathBuf) {
    if is_derived(manifest) {
        return (project.join(".telegraft/proto"), project.join(".telegraft").join(derived_file(manifest)));
    }
    (project.join(&manifest.proto_root), project.join(&manifest.proto))
}

/// Compiles the manifest's `.proto` file, or the one that the last build has derived. Returns the serialized
/// `google.protobuf.FileDescriptorSet` of the file and its imports, which a module's `describe` returns.
///
/// # Errors
///
/// Fails if a file is missing or invalid, or if no module can implement the service.
pub fn file_descriptor_set(project: &Path, manifest: &Manifest) -> Result<Vec<u8>, BuildError> {
    let (_, file) = proto_root_and_file(project, manifest);
    let invalid = |why: String| BuildError::invalid(&file, why);
    if !file.is_file() {
        return Err(invalid("the file does not exist; set `proto` in telegraft.toml to the .proto file".to_owned()));
    }
    builder(project, manifest)?.describe(&[&file]).map_err(|error| BuildError::invalid(&file, error))
}

/// Like [`file_descriptor_set`], with the services of the modules that this one calls.
pub(crate) fn with_callees(project: &Path, manifest: &Manifest) -> Result<Vec<u8>, BuildError> {
    let (_, file) = proto_root_and_file(project, manifest);
    builder(project, manifest)?.describe_all(&[&file]).map_err(|error| BuildError::invalid(&file, error))
}

/// A compiler for the module's `.proto` file and those of the modules that it calls. Fails if two different files have
/// one name.
fn builder(project: &Path, manifest: &Manifest) -> Result<Builder, BuildError> {
    let (root, file) = proto_root_and_file(project, manifest);
    let mut files = BTreeMap::from([(name_below(&file, &root), file)]);
    let mut builder = Builder::new().include(root);
    for called in &manifest.calls {
        let invalid = |why: &str| {
            BuildError::invalid(project.join(MANIFEST_FILE), format!("`calls` has {}, {why}", called.display()))
        };
        let place = project
            .join(called)
            .canonicalize()
            .map_err(|_| invalid("which does not exist: name a module's folder, or its .proto file"))?;
        let (root, file) = if place.is_dir() {
            proto_root_and_file(&place, &Manifest::load(&place)?)
        } else {
            (place.parent().unwrap_or(&place).to_owned(), place.clone())
        };
        if !file.is_file() {
            return Err(invalid("whose manifest has no `proto`: name its .proto file"));
        }
        let name = name_below(&file, &root);
        let other = files.insert(name.clone(), file.clone());
        if let Some(other) =
            other.filter(|other| other.canonicalize().is_ok_and(|other| Some(other) != file.canonicalize().ok()))
        {
            let name = name.display();
            let other = other.display();
            return Err(invalid(&format!(
                "whose file {name} has the same name as {other}. Protobuf tells files apart by their names, so rename \
                 one of them, also in `proto` of its {MANIFEST_FILE}"
            )));
        }
        builder = builder.include(root).calling(file);
    }
    Ok(builder)
}

/// The name by which protobuf knows a file.
fn name_below(file: &Path, root: &Path) -> PathBuf {
    file.strip_prefix(root).unwrap_or(file).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_called_module_whose_file_has_the_same_name_is_refused_with_advice() {
        let folder = tempfile::tempdir().unwrap();
        let [one, other] = ["one", "other"].map(|name| folder.path().join(name));
        crate::new("one", Language::Python, &one).unwrap();
        crate::new("other", Language::Python, &other).unwrap();
        let calling = |folder: &Path| {
            with_callees(&one, &Manifest { calls: vec![folder.into()], ..Manifest::load(&one).unwrap() })
        };
        let error = format!("{:?}", calling(&other).unwrap_err());
        assert!(error.contains("rename one of them"), "{error}");
        assert!(calling(&one).is_ok());
    }
}
