//! Supports a page whose `build` is a single call of esbuild. esbuild can list what it reads, so that `dev` watches the
//! right files. It also lists what it writes, so that its outdated outputs can be removed, which esbuild itself never
//! does.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};
use telegraft_author::with_node_settings;
use telegraft_cli_base::{failure::Failure, files, modules::digest_of};

/// The file in which esbuild has listed the inputs and outputs of the last successful build.
const METAFILE: &str = ".telegraft/esbuild.json";
/// The file with the digests of that build's outputs.
const OUTPUT_DIGESTS_FILE: &str = ".telegraft/page.json";

/// The command with the flag that makes it write its lists. `None` if it may do more than to run esbuild.
pub fn with_metafile_flag(command: &str) -> Option<String> {
    let command = command.trim();
    let has_any = |flags: [&str; 2]| flags.iter().any(|flag| command.contains(flag));
    let is_plain = command.trim_start_matches("npx ").starts_with("esbuild ")
        && !command.contains([';', '&', '|', '<', '>', '$', '`', '#', '\n'])
        && has_any(["--outdir=", "--outfile="])
        && !has_any(["--metafile", "--allow-overwrite"]);
    is_plain.then(|| format!("{command} --metafile={METAFILE}"))
}

/// The names in one list of the metafile, `inputs` or `outputs`. `None` if the file cannot be read.
fn read_metafile_list(project: &Path, list: &str) -> Option<Vec<String>> {
    let lists: Value = serde_json::from_slice(&fs::read(project.join(METAFILE)).ok()?).ok()?;
    Some(lists.get(list)?.as_object()?.keys().cloned().collect())
}

/// The sources that a command has read, without installed packages. `None` if they are unknown, or if a pattern may
/// find more.
pub fn read_by(project: &Path, command: &str) -> Option<Vec<PathBuf>> {
    let may_read_unlisted_files = command.contains(['*', '?', '[']) || command.contains("--tsconfig=");
    if with_metafile_flag(command).is_none() || may_read_unlisted_files {
        return None;
    }
    let names = read_metafile_list(project, "inputs")?;
    let sources = names.iter().filter(|name| !name.contains("node_modules/"));
    // A name may end with the query or the attributes of its import.
    let bare =
        sources.flat_map(|name| [Some(name.as_str()), name.split(['?', '#']).next(), name.split(" with {").next()]);
    let files: Vec<PathBuf> = bare.flatten().map(PathBuf::from).filter(|file| project.join(file).is_file()).collect();
    Some(with_node_settings(project, &files))
}

/// After a build: removes the files in the page's `folder` that the build before has written and this one has not. A
/// file stays if it was edited since, or if this build has read it.
pub fn remove_outdated(project: &Path, folder: &Path) -> Result<(), Failure> {
    let (Some(written), Ok(folder)) = (read_metafile_list(project, "outputs"), project.join(folder).canonicalize())
    else {
        return Ok(());
    };
    let record = project.join(OUTPUT_DIGESTS_FILE);
    let read = read_metafile_list(project, "inputs").unwrap_or_default();
    let earlier: BTreeMap<String, String> =
        serde_json::from_slice(&fs::read(&record).unwrap_or_default()).unwrap_or_default();
    let digest = |name: &str| fs::read(project.join(name)).ok().map(|bytes| digest_of(&bytes));
    let now: BTreeMap<String, String> =
        written.into_iter().filter_map(|name| digest(&name).map(|found| (name, found))).collect();
    for (name, noted) in earlier {
        let file = project.join(&name);
        let is_outdated = !now.contains_key(&name) && !read.contains(&name) && digest(&name) == Some(noted);
        if is_outdated && file.canonicalize().is_ok_and(|real| real.starts_with(&folder)) {
            fs::remove_file(&file).map_err(|error| files::write_failure(&file, &error))?;
        }
    }
    fs::write(&record, json!(now).to_string()).map_err(|error| files::write_failure(&record, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_call_gets_the_flag() {
        assert!(with_metafile_flag("npx esbuild a.ts --outdir=dist\n").is_some());
        for command in ["esbuild a.ts --outdir=d && cp b d", "esbuild a.ts --outdir=d --metafile=m", "vite build"] {
            assert_eq!(with_metafile_flag(command), None);
        }
    }

    #[test]
    fn outdated_outputs_go_and_the_files_of_the_author_stay() {
        let project = tempfile::tempdir().unwrap();
        let at = |name: &str| project.path().join(name);
        fs::create_dir(at("d")).and(fs::create_dir(at(".telegraft"))).unwrap();
        let names = ["d/old", "d/kept", "d/edited", "d/own", "outside"];
        for name in names {
            fs::write(at(name), "text").unwrap();
        }
        for outputs in [json!({ "d/old": {}, "d/kept": {}, "d/edited": {}, "outside": {} }), json!({ "d/kept": {} })] {
            fs::write(at(METAFILE), json!({ "outputs": outputs }).to_string()).unwrap();
            assert!(remove_outdated(project.path(), Path::new("d")).is_ok());
            fs::write(at("d/edited"), "mine").unwrap();
        }
        assert_eq!(names.map(|name| at(name).exists()), [false, true, true, true, true]);
    }
}
