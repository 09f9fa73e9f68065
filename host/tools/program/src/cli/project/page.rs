//! Checks and builds a project's page, and encodes its files.

use std::{
    collections::BTreeMap,
    env, fs,
    ops::Range,
    os::unix::fs::MetadataExt as _,
    path::Path,
    process::Command,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_author::{MANIFEST_FILE, tool};
use telegraft_cli_base::{failure::Failure, files, output::Output, safe_text::one_line};
use telegraft_project::file::{Page, ProjectFile};
use telegraft_proto::{Selector, v1};
use telegraft_site::page;

use super::{esbuild, file::file_error_failure};
use crate::cli::{many::abbreviate_names, module::author::with_progress};

/// The times of files come from a coarse clock, which lags by less than this.
const FILE_CLOCK_LAG: Duration = Duration::from_millis(20);

/// Builds a page again and again.
#[derive(Default)]
pub struct PageBuilder {
    /// The port of a development server. With one, the page is not built, and the hosts get a page that redirects
    /// there.
    pub dev_server_port: Option<u16>,
    /// When the command `build` last ran.
    pub last_build_time: Option<Range<SystemTime>>,
}

impl PageBuilder {
    /// Returns the encoded files, if the project has a page. `telegraft dev` runs the check itself.
    pub fn build(&mut self, file: &ProjectFile, for_dev: bool, output: Output) -> Result<Option<Bytes>, Failure> {
        let Some(spanned) = &file.page else { return Ok(None) };
        let Page { folder, build, check, fallback, .. } = spanned.get_ref();
        if let Some(port) = self.dev_server_port {
            return Ok(Some(redirect_page(port, fallback.as_deref())));
        }
        let run = |doing: &'static str, name: &str, script: &str| {
            with_progress(doing, output, |say| {
                tool::run(&mut shell(&file.folder, script), name, "install a shell", say)
            })
        };
        if let Some(build) = build {
            let started_at = SystemTime::now() - FILE_CLOCK_LAG;
            let listing = esbuild::with_metafile_flag(build);
            let built = run("building the page", "the page's build", listing.as_deref().unwrap_or(build));
            self.last_build_time = Some(started_at..SystemTime::now());
            built?;
            if listing.is_some() && is_own_folder(&file.folder, folder) {
                esbuild::remove_outdated(&file.folder, folder)?;
            }
            if !for_dev && is_own_folder(&file.folder, folder) {
                refuse_leftovers(&file.folder, folder, started_at)?;
            }
        }
        if !for_dev && let Some(check) = check {
            run("checking the page", "the page's check", check)?;
        }
        read_page(file, spanned).map(Some)
    }
}

/// A command of the shell in a project's folder, with the tools of its packages.
pub fn shell(project: &Path, script: &str) -> Command {
    // As in npm's scripts, since a workspace has its tools in a folder above.
    let folder = project.canonicalize().unwrap_or_default();
    let tools = folder.ancestors().map(|above| above.join("node_modules/.bin"));
    let path = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(tools.chain(env::split_paths(&path))).unwrap_or_else(|_| path.clone());
    let mut command = Command::new("sh");
    command.current_dir(project).env("PATH", path).arg("-c").arg(script);
    command
}

/// Whether a page's folder, which need not exist, is a folder of its own: it neither is a project nor contains this
/// one.
fn is_own_folder(project: &Path, folder: &Path) -> bool {
    let root = project.join(folder);
    let project = project.canonicalize().unwrap_or_default();
    !root.join(MANIFEST_FILE).exists() && !root.canonicalize().is_ok_and(|real| project.starts_with(real))
}

/// Whether a file or folder with this name is left out of a page.
fn is_hidden(name: &str) -> bool {
    name.starts_with('.') && name != ".well-known"
}

/// Fails if the page has files that git ignores and this build has not written. They are not removed, because an
/// incremental build would not write them again.
fn refuse_leftovers(project: &Path, folder: &Path, build_start: SystemTime) -> Result<(), Failure> {
    let root = project.join(folder);
    let ignored = ignored_files(&root, ".");
    let build_start = build_start.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    // This uses the time of the last status change, because a copy may keep the original's time of modification.
    let is_old =
        |name: &&str| fs::metadata(root.join(name)).is_ok_and(|metadata| metadata.ctime().unsigned_abs() < build_start);
    let public = ignored.split_terminator('\0').filter(|name| !name.split('/').any(is_hidden));
    let old: Vec<&str> = public.filter(is_old).collect();
    // If git ignores the whole project, its list has the handwritten files too.
    if old.is_empty() || !ignored_files(project, MANIFEST_FILE).is_empty() {
        return Ok(());
    }
    Err(Failure::refused(format!(
        "the page's folder {} has files that git ignores and this build has not written, so they may be outdated: {}. \
         Delete them, and let `build` remove its earlier output. If they belong to the page, commit them, or let `build` \
         write them",
        folder.display(),
        one_line(&abbreviate_names(old.iter().copied()))
    )))
}

/// The files at or below a `path` in a `folder` that git ignores, each followed by a NUL. Empty outside a repository.
fn ignored_files(folder: &Path, path: &str) -> String {
    let mut git = Command::new("git");
    git.current_dir(folder.canonicalize().unwrap_or_default());
    git.args(["ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--", path]);
    git.output().map(|ran| String::from_utf8_lossy(&ran.stdout).into_owned()).unwrap_or_default()
}

/// A page that sends the browser to the same address at another port.
fn redirect_page(port: u16, fallback: Option<&str>) -> Bytes {
    let html = Bytes::from(format!(
        "<!doctype html><title>telegraft dev</title><link rel=icon href=data:,><p>Vite serves this page at port {port}.</p>\
         <script>location.replace(Object.assign(new URL(location), {{ port: {port} }}))</script>\n"
    ));
    encode(fallback.into_iter().chain(["index.html"]).map(|name| (name.to_owned(), html.clone())).collect())
}

fn encode(files: BTreeMap<String, Bytes>) -> Bytes {
    let files = files.into_iter().map(|(path, content)| v1::PageFile { path, content }).collect();
    v1::Page { files }.encode_to_vec().into()
}

/// Reads and encodes the files of a page's folder. Hidden files are left out, except for `.well-known`.
fn read_page(file: &ProjectFile, spanned: &toml::Spanned<Page>) -> Result<Bytes, Failure> {
    let folder = &spanned.get_ref().folder;
    let page_error = |why: String| file_error_failure(file.error(spanned.span(), why));
    let root = file.folder.join(folder);
    root.canonicalize()
        .map_err(|error| page_error(format!("the page's `folder`, {}, cannot be read: {error}", folder.display())))?;
    if !root.is_dir() || !is_own_folder(&file.folder, folder) {
        return Err(page_error(format!(
            "the page's `folder`, {}, must be a folder of its own: all of its files become public",
            folder.display()
        )));
    }
    let mut unread_folders = vec![root.clone()];
    let mut page_files = BTreeMap::new();
    let mut bytes = 0;
    while let Some(folder) = unread_folders.pop() {
        for entry in fs::read_dir(&folder).map_err(|error| files::read_failure(&folder, &error))? {
            let (path, metadata) = entry
                .and_then(|entry| Ok((entry.path(), entry.metadata()?)))
                .map_err(|error| files::read_failure(&folder, &error))?;
            let name = path
                .strip_prefix(&root)
                .ok()
                .and_then(Path::to_str)
                .ok_or_else(|| page_error(format!("the name of {} is not UTF-8", path.display())))?;
            if name.rsplit('/').next().is_some_and(is_hidden) {
                continue;
            }
            if metadata.is_dir() {
                unread_folders.push(path);
                continue;
            }
            if !metadata.is_file() {
                return Err(page_error(format!(
                    "{} is a link or a special file, and could make anything public: copy the file",
                    path.display()
                )));
            }
            bytes += metadata.len() + name.len() as u64 + 16;
            if bytes > page::BYTES_MAX as u64 || page_files.len() == page::FILES_MAX {
                let most = page::FILES_MAX;
                let size = page::BYTES_MAX >> 20;
                return Err(page_error(format!(
                    "a page has at most {most} files and {size} MiB: large files belong in object storage"
                )));
            }
            page_files.insert(name.to_owned(), Bytes::from(files::read_bytes(&path)?));
        }
    }
    check_named_files(file, spanned, &page_files)?;
    let encoded = encode(page_files);
    page::decode(encoded.clone()).map_err(page_error).map(|_| encoded)
}

/// Checks that a page has the files that its keys name.
fn check_named_files(
    file: &ProjectFile,
    page: &toml::Spanned<Page>,
    page_files: &BTreeMap<String, Bytes>,
) -> Result<(), Failure> {
    let Page { folder, fallback, headers, .. } = page.get_ref();
    let lacks = format!("the page's folder {} has no file", folder.display());
    if let Some(fallback) = fallback
        && !page_files.contains_key(fallback)
    {
        return Err(file_error_failure(file.error(page.span(), format!("{lacks} {fallback}"))));
    }
    if page_files.is_empty() {
        return Err(file_error_failure(file.error(page.span(), format!("{lacks} at all"))));
    }
    for key in headers.keys() {
        let files = key.get_ref().as_str();
        if !page_files.keys().any(|path| Selector(files.strip_prefix('/').unwrap_or(files)).covers(path)) {
            let why = format!("{lacks} {files:?}: `headers` are for files, such as \"/index.html\" or \"/*\"");
            return Err(file_error_failure(file.error(key.span(), why)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::project::file::load;

    #[test]
    fn a_build_runs_once_and_its_page_keeps_what_a_cache_has_spared() {
        let project = tempfile::tempdir().unwrap();
        let build = "mkdir -p d; touch d/index.html; test -e runs || touch d/robots.txt; echo >> runs";
        let text = format!("name = 'shop'\nmachines.shop.module = 'm.wasm'\n[page]\nfolder = 'd'\nbuild = '{build}'");
        fs::write(project.path().join(MANIFEST_FILE), text).unwrap();
        let file = load(project.path(), None).unwrap();
        let output = Output { json: true, color: false };
        let whole = encode(["index.html", "robots.txt"].map(|name| (name.to_owned(), Bytes::new())).into());
        for runs in 1..=2 {
            assert_eq!(PageBuilder::default().build(&file, false, output).unwrap().unwrap(), whole);
            assert_eq!(fs::read(project.path().join("runs")).unwrap().len(), runs);
        }
    }
}
