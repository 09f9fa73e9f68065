//! Builds a project: its modules, then their clients, and then the page, which may use these. Keeps what the next build can reuse.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Component, Path, PathBuf},
    process::Command,
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_author::{Language, MANIFEST_FILE, Manifest, Tools, client, javascript, service, tool};
use telegraft_cli_base::{
    failure::Failure,
    files,
    modules::{digest_of, read},
    output::Output,
    streams::stderr_line,
};
use telegraft_proto::v1::{self, DeployedModule, Deployment};
use telegraft_site::page;

use super::{
    check::route_method,
    file::{Page, ProjectFile},
};
use crate::cli::module::{
    author::{build_with_progress, failure, with_progress},
    client::of_file,
};

/// A built module.
#[derive(Clone)]
pub struct Module {
    /// Its folder or its file, as the project names it.
    pub source: PathBuf,
    pub bytes: Bytes,
    pub digest: String,
    /// Empty unless routes or clients need them.
    descriptors: Bytes,
}

/// All that a deployment sends.
pub struct Built {
    /// By the name or the prefix of their machines.
    pub modules: BTreeMap<String, Module>,
    /// The encoded page; empty if there is none.
    pub page: Bytes,
    pub deployment: Deployment,
}

/// Builds a project again and again.
#[derive(Default)]
pub struct Builder {
    /// Those of the newest build, by their sources.
    modules: BTreeMap<PathBuf, Module>,
    tools: BTreeMap<PathBuf, Tools>,
    /// The folders of the clients, each with the descriptors from which it was written.
    clients: BTreeSet<(PathBuf, Bytes)>,
}

/// A path without `.` and a slash at its end. The project's own folder is the empty path.
pub fn plain(path: &Path) -> PathBuf {
    path.components().filter(|part| *part != Component::CurDir).collect()
}

impl Builder {
    /// Checks and builds a project. All modules are built, since they may import any file. One that has not changed keeps its digest.
    pub fn build(&mut self, file: &ProjectFile, output: Output) -> Result<Built, Failure> {
        let sources: BTreeMap<_, _> = file
            .machines
            .iter()
            .filter_map(|(name, one)| Some((name.get_ref(), plain(one.module.as_ref()?.get_ref()))))
            .collect();
        self.modules.clear();
        file.check()?;
        let mut modules = BTreeMap::new();
        for (machines, source) in sources {
            modules.insert(machines.clone(), self.module(file, source, output)?);
        }
        let descriptors = |machines: &str| modules.get(machines).map_or(&[][..], |module: &Module| &module.descriptors);
        let routes = file.routes(|machines, method| route_method(descriptors(machines), method))?;
        if file.folder.join("package.json").exists() && (file.page.is_some() || file.clients.typescript.is_some()) {
            with_progress("installing", output, |say| javascript::prepare(&file.folder, say))?;
        }
        self.write_clients(file)?;
        let deployed = |(machines, module): (&String, &Module)| DeployedModule {
            machines: machines.clone(),
            digest: module.digest.clone(),
        };
        let mut deployment =
            Deployment { routes, modules: modules.iter().map(deployed).collect(), ..Deployment::default() };
        let mut encoded = Bytes::new();
        if let Some(page) = &file.page {
            let Page { fallback, values, .. } = page.get_ref();
            encoded = build_page(file, page, output)?;
            (deployment.page, deployment.fallback) = (digest_of(&encoded), fallback.clone().unwrap_or_default());
            deployment.values =
                serde_json::to_string(values).map_err(|error| file.error(page.span(), error.to_string()))?;
            if deployment.values.contains("$__toml_private_datetime") {
                return Err(
                    file.error(page.span(), "JSON has no dates: put those among the page's `values` into quotes")
                );
            }
        }
        if file.page.is_some() || !deployment.routes.is_empty() || !file.domains.is_empty() {
            deployment.domains = file.domains();
        }
        Ok(Built { modules, page: encoded, deployment })
    }

    fn module(&mut self, file: &ProjectFile, source: PathBuf, output: Output) -> Result<Module, Failure> {
        if let Some(module) = self.modules.get(&source) {
            return Ok(module.clone());
        }
        let mut place = plain(&file.folder.join(&source));
        let mut descriptors = Bytes::new();
        if file.folder.join(&source).is_dir() {
            let folder = if place.as_os_str().is_empty() { PathBuf::from(".") } else { place };
            let manifest = Manifest::load(&folder).map_err(|error| failure(error, false))?;
            // A project need not keep the library in its repository.
            if !folder.join("telegraft").exists() {
                with_progress("adding the library", output, |say| telegraft_author::update(&folder, say))?;
            }
            if !output.json && !source.as_os_str().is_empty() {
                stderr_line(format_args!("building {}", source.display()));
            }
            place = build_with_progress(&folder, self.tools.entry(source.clone()).or_default(), output)?.file;
            if manifest.language != Language::Rust {
                descriptors =
                    service::file_descriptor_set(&folder, &manifest).map_err(|error| failure(error, false))?.into();
            }
        }
        if descriptors.is_empty() && (!file.routes.is_empty() || clients(file).next().is_some()) {
            descriptors = of_file(&place, output)?;
        }
        let bytes = read(&place)?;
        let module = Module { source: source.clone(), digest: digest_of(&bytes), bytes, descriptors };
        self.modules.insert(source, module.clone());
        Ok(module)
    }

    fn write_clients(&mut self, file: &ProjectFile) -> Result<(), Failure> {
        let mut written = BTreeSet::new();
        for (language, folder) in clients(file) {
            let out = file.folder.join(folder);
            let wanted: BTreeSet<_> =
                self.modules.values().map(|module| (out.clone(), module.descriptors.clone())).collect();
            if !(wanted.is_subset(&self.clients) && out.is_dir()) {
                self.clients.retain(|(folder, _)| *folder != out);
                let generate = |(_, descriptors): &(_, Bytes)| {
                    client::generate(descriptors, language, &file.folder, &out).map(drop)
                };
                wanted.iter().try_for_each(generate).map_err(|error| failure(error, false))?;
            }
            if language == client::Language::Typescript && !file.folder.join("node_modules/@telegraft/client").exists()
            {
                client::write_library(&file.folder, &out.join("client")).map_err(|error| failure(error, false))?;
            }
            written.extend(wanted);
        }
        self.clients = written;
        Ok(())
    }
}

/// The languages for which a project wants clients, with their folders.
pub fn clients(file: &ProjectFile) -> impl Iterator<Item = (client::Language, &PathBuf)> {
    let wanted = &file.clients;
    let all = [
        (client::Language::Typescript, &wanted.typescript),
        (client::Language::Python, &wanted.python),
        (client::Language::Rust, &wanted.rust),
    ];
    all.into_iter().filter_map(|(language, folder)| Some((language, folder.as_ref()?)))
}

/// Builds a page, and encodes its files.
fn build_page(file: &ProjectFile, spanned: &toml::Spanned<Page>, output: Output) -> Result<Bytes, Failure> {
    let (Page { folder, build, fallback, .. }, wrong) =
        (spanned.get_ref(), |why: String| file.error(spanned.span(), why));
    if let Some(build) = build {
        let mut command = Command::new("sh");
        command.current_dir(&file.folder).arg("-c").arg(format!("PATH=\"$PWD/node_modules/.bin:$PATH\"\n{build}"));
        with_progress("building the page", output, |say| {
            tool::run(&mut command, "the page's build", "install a shell", say)
        })?;
    }
    let root = file.folder.join(folder);
    let real = root
        .canonicalize()
        .map_err(|error| wrong(format!("the page's `folder`, {}, cannot be read: {error}", folder.display())))?;
    if !root.is_dir()
        || file.folder.canonicalize().is_ok_and(|project| project.starts_with(&real))
        || root.join(MANIFEST_FILE).exists()
    {
        return Err(wrong(format!(
            "the page's `folder`, {}, must be a folder of its own: all of its files become public",
            folder.display()
        )));
    }
    let (mut waiting, mut found, mut bytes) = (vec![root.clone()], BTreeMap::new(), 0);
    while let Some(folder) = waiting.pop() {
        for entry in fs::read_dir(&folder).map_err(|error| files::not_read(&folder, &error))? {
            let (path, about) = entry
                .and_then(|entry| Ok((entry.path(), entry.metadata()?)))
                .map_err(|error| files::not_read(&folder, &error))?;
            let name = path
                .strip_prefix(&root)
                .ok()
                .and_then(Path::to_str)
                .ok_or_else(|| wrong(format!("the name of {} is not UTF-8", path.display())))?;
            if name.rsplit('/').next().is_some_and(|last| last.starts_with('.') && last != ".well-known") {
                continue;
            }
            if about.is_dir() {
                waiting.push(path);
                continue;
            }
            if !about.is_file() {
                return Err(wrong(format!(
                    "{} is a link or a special file, and could make anything public: copy the file",
                    path.display()
                )));
            }
            bytes += about.len() + name.len() as u64 + 16;
            if bytes > page::BYTES_MAX as u64 || found.len() == page::FILES_MAX {
                let (most, size) = (page::FILES_MAX, page::BYTES_MAX >> 20);
                return Err(wrong(format!(
                    "a page has at most {most} files and {size} MiB: large files belong in object storage"
                )));
            }
            found.insert(name.to_owned(), Bytes::from(files::bytes(&path)?));
        }
    }
    if let Some(missing) =
        fallback.as_deref().filter(|name| !found.contains_key(*name)).or(found.is_empty().then_some("at all"))
    {
        return Err(wrong(format!("the page's folder {} has no file {missing}", folder.display())));
    }
    let encoded = Bytes::from(
        v1::Page { files: found.into_iter().map(|(path, content)| v1::PageFile { path, content }).collect() }
            .encode_to_vec(),
    );
    page::decode(encoded.clone()).map_err(wrong).map(|_| encoded)
}
