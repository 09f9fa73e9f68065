//! Builds a project: its modules, then their clients, and then the page, which may use these. Keeps what the next build
//! can reuse.

use std::{
    collections::BTreeMap,
    path::{Component, Path, PathBuf},
};

use bytes::Bytes;
use telegraft_author::{Language, Manifest, Tools, client, javascript, service};
use telegraft_cli_base::{
    failure::Failure,
    modules::{digest_of, read},
    output::Output,
    streams::stderr_line,
};
use telegraft_project::file::{BuildOutput, DeploymentInput, ProjectFile};
use telegraft_proto::v1::WantedModule;
use telegraft_reconciler::DeploymentFiles;

use super::{
    file::{check, desired_state, file_error_failure, route_method, upload_method, visitor_method},
    page::PageBuilder,
};
use crate::cli::module::{
    author::{build_failure, build_with_progress, with_progress},
    client::descriptors_of_file,
};

/// A built module.
#[derive(Clone)]
struct BuiltModule {
    wanted: WantedModule,
    bytes: Bytes,
    /// Empty unless routes, uploads, visitors or clients need them.
    descriptors: Bytes,
    /// Whether each file in its folder is one of its sources.
    takes_all_files: bool,
}

/// Builds a project, and keeps what the next build can reuse.
#[derive(Default)]
pub struct Builder {
    /// The modules of the newest build, by the paths of their sources.
    modules: BTreeMap<PathBuf, BuiltModule>,
    tools: BTreeMap<PathBuf, Tools>,
    /// The newest stubs, by their language and their descriptors.
    stubs: BTreeMap<(client::Language, Bytes), Vec<(String, String)>>,
    pub page: PageBuilder,
}

/// A path without `.` and a slash at its end. The project's own folder is the empty path.
fn normalize_path(path: &Path) -> PathBuf {
    path.components().filter(|part| *part != Component::CurDir).collect()
}

impl Builder {
    /// Checks and builds a project. All modules are built each time, because a module may import any file. A module
    /// whose sources have not changed keeps its digest.
    pub fn build(
        &mut self,
        file: &ProjectFile,
        for_dev: bool,
        output: Output,
    ) -> Result<(DeploymentInput, DeploymentFiles), Failure> {
        self.modules.clear();
        check(file)?;
        let mut modules = self.build_modules(file, output)?;
        let descriptors =
            |machines: &str| modules.get(machines).map_or(&[][..], |module: &BuiltModule| &module.descriptors);
        let routes =
            file.routes(|machines, method| route_method(descriptors(machines), method)).map_err(file_error_failure)?;
        let upload_methods = file
            .upload_methods(|machines, method| upload_method(descriptors(machines), method))
            .map_err(file_error_failure)?;
        let visitors = file
            .visitor_rules(|machines, method| visitor_method(descriptors(machines), method))
            .map_err(file_error_failure)?;
        if file.folder.join("package.json").exists() && (file.page.is_some() || file.clients.typescript.is_some()) {
            with_progress("installing", output, |say| javascript::prepare(&file.folder, say))?;
        }
        self.write_clients(file)?;
        let page = self.page.build(file, for_dev, output)?;
        if !for_dev {
            // A module that takes all files of its folder also takes the generated ones, which a fresh clone has got
            // only now. It is built again, so that it has the same sources as in any later build.
            let has_output = |source: &Path| generated_folders(file).any(|folder| folder.starts_with(source));
            self.modules.retain(|source, module| !(module.takes_all_files && has_output(source)));
            modules = self.build_modules(file, output)?;
        }
        let bytes = modules.values().map(|module| (module.wanted.digest.clone(), module.bytes.clone())).collect();
        let modules = modules.into_iter().map(|(machines, module)| (machines, module.wanted)).collect();
        let built = BuildOutput {
            modules,
            routes,
            upload_methods,
            visitors,
            page: page.as_deref().map(digest_of).unwrap_or_default(),
        };
        Ok((desired_state(file, built, for_dev)?, DeploymentFiles { modules: bytes, page: page.unwrap_or_default() }))
    }

    /// The modules, by the name or the prefix of their machines.
    fn build_modules(&mut self, file: &ProjectFile, output: Output) -> Result<BTreeMap<String, BuiltModule>, Failure> {
        let sources =
            file.machines.iter().filter_map(|(name, one)| Some((name, normalize_path(one.module.as_ref()?.get_ref()))));
        sources.map(|(name, source)| Ok((name.get_ref().clone(), self.build_module(file, source, output)?))).collect()
    }

    /// Builds the module whose folder is `source`, or reads it if `source` is a component's file. Several machines may
    /// have the same source, which is built once.
    fn build_module(&mut self, file: &ProjectFile, source: PathBuf, output: Output) -> Result<BuiltModule, Failure> {
        if let Some(module) = self.modules.get(&source) {
            return Ok(module.clone());
        }
        let mut component = normalize_path(&file.folder.join(&source));
        let mut descriptors = Bytes::new();
        let mut own_build = None;
        let mut takes_all_files = false;
        if file.folder.join(&source).is_dir() {
            let folder = if component.as_os_str().is_empty() { PathBuf::from(".") } else { component };
            let manifest = Manifest::load(&folder).map_err(|error| build_failure(error, false))?;
            if !output.json && !source.as_os_str().is_empty() {
                stderr_line(format_args!("building {}", source.display()));
            }
            let built = build_with_progress(&folder, self.tools.entry(source.clone()).or_default(), output)?;
            component = built.file.clone();
            own_build = Some(built);
            // Such a module is built again if the project generates files into its folder.
            takes_all_files = manifest.language == Language::Python;
            if manifest.language != Language::Rust {
                descriptors = service::file_descriptor_set(&folder, &manifest)
                    .map_err(|error| build_failure(error, false))?
                    .into();
            }
        }
        // Reading the descriptors from the component means compiling it, so that is done only if they are needed.
        let opens_methods = file.visitors.as_ref().is_some_and(|table| !table.get_ref().methods.is_empty());
        let needs_descriptors =
            !file.routes.is_empty() || opens_methods || file.files.is_some() || clients(file).next().is_some();
        if descriptors.is_empty() && needs_descriptors {
            descriptors = descriptors_of_file(&component, output)?;
        }
        let bytes = read(&component)?;
        let digest = digest_of(&bytes);
        // The digest of the inputs is dropped if another process has replaced the file since it was built.
        let inputs = own_build.filter(|built| built.digest == digest).map(|built| built.inputs).unwrap_or_default();
        let label = if source.as_os_str().is_empty() { file.name.clone() } else { source.display().to_string() };
        let wanted = WantedModule { digest, source: label, inputs, ..WantedModule::default() };
        let module = BuiltModule { wanted, bytes, descriptors, takes_all_files };
        self.modules.insert(source, module.clone());
        Ok(module)
    }

    /// Writes the stubs of all modules, in each language for which the project wants a client.
    fn write_clients(&mut self, file: &ProjectFile) -> Result<(), Failure> {
        self.stubs.retain(|(_, from), _| self.modules.values().any(|module| module.descriptors == *from));
        let mut files = Vec::new();
        for (language, folder) in clients(file) {
            for BuiltModule { descriptors, .. } in self.modules.values() {
                let key = (language, descriptors.clone());
                let stubs =
                    self.stubs.remove(&key).map_or_else(|| client::stubs(descriptors, language, &file.folder), Ok);
                let stubs = stubs.map_err(|error| build_failure(error, false))?;
                files.extend(stubs.iter().map(|(name, text)| (folder.join(name), text.clone())));
                self.stubs.insert(key, stubs);
            }
            if language == client::Language::Typescript
                && javascript::find_installed(&file.folder, "@telegraft/client").is_none()
            {
                files
                    .extend(client::library(&file.folder).map(|(name, text)| (folder.join("client").join(name), text)));
            }
        }
        client::sync_generated_files(&file.folder, &files).map_err(|error| build_failure(error, false))
    }
}

/// The folders that a build writes after the modules.
pub fn generated_folders(file: &ProjectFile) -> impl Iterator<Item = PathBuf> {
    let page =
        file.page.iter().map(toml::Spanned::get_ref).filter(|page| page.build.is_some()).map(|page| &page.folder);
    clients(file).map(|(_, folder)| folder).chain(page).map(|folder| normalize_path(folder))
}

/// The languages for which a project wants clients, with their folders.
fn clients(file: &ProjectFile) -> impl Iterator<Item = (client::Language, &PathBuf)> {
    let wanted = &file.clients;
    let all = [
        (client::Language::Typescript, &wanted.typescript),
        (client::Language::Python, &wanted.python),
        (client::Language::Rust, &wanted.rust),
    ];
    all.into_iter().filter_map(|(language, folder)| Some((language, folder.as_ref()?)))
}
