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
    matches!(manifest.language, Language::Typescript | Language::Javascript) && manifest.proto.is_empty()
}

/// The place in `.telegraft` from which a derived service is compiled. Protobuf and clients tell files apart by their
/// names.
pub(crate) fn derived_file(manifest: &Manifest) -> String {
    format!("proto/{}.proto", manifest.name.replace('-', "_"))
}

/// The `.proto` files with the services of one module.
struct ServiceFiles {
    /// The folder to which imports are relative.
    root: PathBuf,
    files: Vec<PathBuf>,
}

impl ServiceFiles {
    fn of(project: &Path, manifest: &Manifest) -> Self {
        if is_derived(manifest) {
            let generated = project.join(".telegraft");
            return Self { root: generated.join("proto"), files: vec![generated.join(derived_file(manifest))] };
        }
        let files = manifest.proto.iter().map(|file| project.join(file)).collect();
        Self { root: project.join(&manifest.proto_root), files }
    }

    /// The error for files that the compiler has refused. Its message names the file that is wrong.
    fn compile_error(&self, error: telegraft_guest_build::Error) -> BuildError {
        if let Some(outside) = self.files.iter().find(|file| !file.starts_with(&self.root)) {
            let why = format!(
                "the file is not in {}: set `proto_root` in {MANIFEST_FILE} to the folder to which imports are relative",
                self.root.display()
            );
            return BuildError::invalid(outside, why);
        }
        match self.files.as_slice() {
            [file] => BuildError::invalid(file, error),
            _ => BuildError::invalid(&self.root, error),
        }
    }
}

/// Compiles the manifest's `.proto` files, or the one that the last build has derived. Returns the serialized
/// `google.protobuf.FileDescriptorSet` of the files and their imports, which a module's `describe` returns.
///
/// # Errors
///
/// Fails if a file is missing or invalid, or if no module can implement the services.
pub fn file_descriptor_set(project: &Path, manifest: &Manifest) -> Result<Vec<u8>, BuildError> {
    let own = ServiceFiles::of(project, manifest);
    if let Some(missing) = own.files.iter().find(|file| !file.is_file()) {
        let problem = if missing.is_dir() { "it is a folder" } else { "the file does not exist" };
        let why = format!(
            "{problem}; set `proto` in {MANIFEST_FILE} to the .proto file with the module's service, or to a list of such files"
        );
        return Err(BuildError::invalid(missing, why));
    }
    builder(project, manifest, &own)?.describe(&own.files).map_err(|error| own.compile_error(error))
}

/// Like [`file_descriptor_set`], with the services of the modules that this one calls.
pub(crate) fn with_callees(project: &Path, manifest: &Manifest) -> Result<Vec<u8>, BuildError> {
    let own = ServiceFiles::of(project, manifest);
    builder(project, manifest, &own)?.describe_all(&own.files).map_err(|error| own.compile_error(error))
}

/// A compiler for the module's `own` files and those of the modules that it calls. Fails if two different files have
/// one name.
fn builder(project: &Path, manifest: &Manifest, own: &ServiceFiles) -> Result<Builder, BuildError> {
    let mut files_by_name: BTreeMap<PathBuf, PathBuf> =
        own.files.iter().map(|file| (name_below(file, &own.root), file.clone())).collect();
    let mut builder = Builder::new().include(&own.root);
    for called in &manifest.calls {
        let invalid = |why: &str| {
            BuildError::invalid(project.join(MANIFEST_FILE), format!("`calls` has {}, {why}", called.display()))
        };
        let place = project
            .join(called)
            .canonicalize()
            .map_err(|_| invalid("which does not exist: name a module's folder, or its .proto file"))?;
        let callee = if place.is_dir() {
            ServiceFiles::of(&place, &Manifest::load(&place)?)
        } else {
            ServiceFiles { root: place.parent().unwrap_or(&place).to_owned(), files: vec![place.clone()] }
        };
        if callee.files.is_empty() {
            return Err(invalid("whose manifest has no `proto`: name its .proto file"));
        }
        builder = builder.include(&callee.root);
        for file in callee.files {
            if !file.is_file() {
                return Err(invalid(&format!("whose file {} does not exist", file.display())));
            }
            let name = name_below(&file, &callee.root);
            let other = files_by_name.insert(name.clone(), file.clone());
            if let Some(other) =
                other.filter(|other| other.canonicalize().is_ok_and(|other| Some(other) != file.canonicalize().ok()))
            {
                let name = name.display();
                let other = other.display();
                return Err(invalid(&format!(
                    "whose file {name} has the same name as {other}. Protobuf tells files apart by their names, so \
                     rename one of them, also in `proto` of its {MANIFEST_FILE}"
                )));
            }
            builder = builder.calling(file);
        }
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
