//! Waits for changes of the files that `telegraft dev` watches.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use serde_json::json;
use telegraft_author::Sources;
use telegraft_cli_base::{modules::digest_of, output::Output, streams::stderr_line};

use super::build_inputs::{BuildInputs, guessed_inputs, relative_path};
use crate::cli::many::abbreviate_names;

/// Interval at which the sources are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time without a change after which the sources count as completely written. Editors and checkouts write many files in
/// a row.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// A file whose content changes during this many builds of the page in a row counts as an output of the build. Fewer
/// changes may be edits that the author has made during the builds.
const REWRITES_MAX: u32 = 3;
/// The folder in which the hosts share what they compile, in that of their data.
pub const COMPILED_FOLDER: &str = "compiled";

/// Polls a file, or the sources in a folder, for changes.
pub struct ChangeWatcher {
    place: PathBuf,
    /// The hosts' data folder, which may be inside the project, and is not watched.
    data: PathBuf,
    /// The further files and folders that builds read, relative to `place`. They may be outside of it.
    included: Vec<PathBuf>,
    /// When the last change was reported, and so the last build began.
    reported_at: SystemTime,
    /// The files that have changed during the page's last build, which may have written them.
    rewritten: BTreeMap<PathBuf, Rewrite>,
    /// The state of the sources against which the next change is detected.
    baseline: Sources,
    /// The value of `baseline` before the last change.
    previous_baseline: Sources,
}

/// A file that has changed during a build of the page.
struct Rewrite {
    digest: String,
    /// The number of builds in a row during which it has changed.
    builds: u32,
}

impl ChangeWatcher {
    /// Records the sources before the first build, so that a change during that build is noticed.
    pub fn new(place: &Path, data: &Path) -> Self {
        Self {
            place: place.to_owned(),
            data: data.to_owned(),
            included: Vec::new(),
            reported_at: SystemTime::now(),
            rewritten: BTreeMap::new(),
            baseline: Sources::scan(place, Some(data)),
            previous_baseline: Sources::default(),
        }
    }

    /// Updates what is watched after a build, which has `read` these files and folders. The lock files that the build
    /// has written do not count as changes.
    pub fn watch_inputs(&mut self, read: &[PathBuf], has_failed: bool) {
        if !self.place.is_dir() {
            return;
        }
        let before = self.scan();
        // A failed build may not have listed all its inputs, and no build lists a file that is missing. Those stay
        // watched.
        self.included.retain(|path| has_failed || !self.place.join(path).exists());
        self.included.extend(read.iter().map(|path| relative_path(&self.place, path)));
        if has_failed {
            self.included.extend(guessed_inputs(&self.place, read));
        }
        self.included.sort();
        self.included.dedup();
        let now = self.scan();
        // A file that has only just become watched is no change, unless it was modified after the build began.
        for file in now.changed_since(&before) {
            if now.modified(&file).is_none_or(|time| time < self.reported_at) {
                self.baseline.accept(&file, &now);
            }
        }
        for file in now.changed_since(&self.baseline).iter().filter(|file| Sources::is_lock(file)) {
            self.baseline.accept(file, &now);
        }
    }

    /// Keeps the outputs of the page's build, which `ran` during that time, from starting another build. A file that
    /// has changed meanwhile counts as an output if its content is as after the build before, or if it has changed
    /// during [`REWRITES_MAX`] builds in a row. The `generated` folders are ignored anyway.
    pub fn skip_outputs(&mut self, ran: &Range<SystemTime>, generated: &[PathBuf], output: Output) {
        let now = self.scan();
        let earlier = std::mem::take(&mut self.rewritten);
        for file in now.changed_since(&self.baseline) {
            let is_known = generated.iter().any(|folder| file.starts_with(folder));
            if is_known || !now.modified(&file).is_some_and(|time| ran.contains(&time)) {
                continue;
            }
            let digest = digest_of(&fs::read(self.place.join(&file)).unwrap_or_default());
            let (old, times) = earlier.get(&file).map_or(("", 1), |old| (old.digest.as_str(), old.builds + 1));
            if old == digest || times >= REWRITES_MAX {
                self.baseline.accept(&file, &now);
            }
            if old != digest && times == REWRITES_MAX && !output.json {
                stderr_line(format_args!(
                    "note: {} changes during each build, so that starts no other",
                    file.display()
                ));
            }
            self.rewritten.insert(file, Rewrite { digest, builds: times });
        }
    }

    /// Whether the files of the last change need a build.
    pub fn needs_build(&self, changed: &[PathBuf], reads: &BuildInputs) -> bool {
        changed.iter().any(|file| reads.may_include(file, self.previous_baseline.modified(file).is_none()))
    }

    fn scan(&self) -> Sources {
        let mut now = Sources::scan(&self.place, Some(&self.data));
        now.add(&self.place, &self.included, Some(&self.data));
        now
    }

    /// Waits until a file outside of the `generated` folders has changed and no more changes follow. Reports and
    /// returns the paths.
    pub async fn next(&mut self, generated: &[PathBuf], output: Output) -> Vec<PathBuf> {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut now = self.scan();
            // If files are missing, they are about to be rewritten, or there is nothing to build.
            if now == self.baseline || now.is_empty() {
                continue;
            }
            loop {
                tokio::time::sleep(SETTLE_TIME).await;
                let later = self.scan();
                if later == now {
                    break;
                }
                now = later;
            }
            let mut changed = now.changed_since(&self.baseline);
            changed.retain(|path| !generated.iter().any(|folder| path.starts_with(folder)));
            self.previous_baseline = std::mem::replace(&mut self.baseline, now);
            if !changed.is_empty() && !self.baseline.is_empty() {
                self.reported_at = SystemTime::now();
                report(&changed, output);
                remove_shared_modules(&self.data);
                return changed;
            }
        }
    }
}

/// Removes the compiled modules that the hosts have shared, because each host has its own copy by now. Subfolders,
/// which have the cache of compiled functions, stay.
pub fn remove_shared_modules(data: &Path) {
    fs::read_dir(data.join(COMPILED_FOLDER))
        .into_iter()
        .flatten()
        .flatten()
        .for_each(|file| drop(fs::remove_file(file.path())));
}

fn report(changed: &[PathBuf], output: Output) {
    let names: Vec<String> = changed.iter().map(|path| path.display().to_string()).collect();
    if output.json {
        // Printing cannot fail for a value that contains only text.
        let _ = output.json(&json!({ "event": "changed", "files": names }));
    } else {
        output.line(&format!("\n{} changed", abbreviate_names(names.iter().map(String::as_str))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outputs_of_a_build_start_no_endless_builds_and_an_edit_during_one_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        let mut changes = ChangeWatcher::new(folder.path(), &folder.path().join("data"));
        let always = SystemTime::UNIX_EPOCH..SystemTime::now() + Duration::from_secs(3600);
        for (round, expected) in [vec!["same", "time"], vec!["time"], vec!["edited"], vec![]].iter().enumerate() {
            write("same", "text");
            let time = always.start + Duration::from_secs(round as u64);
            fs::File::open(folder.path().join("same")).unwrap().set_modified(time).unwrap();
            write("time", &"1".repeat(round));
            write("service.lock", &"1".repeat(round));
            if round == 2 {
                write("edited", "text");
            }
            changes.watch_inputs(&[], false);
            changes.skip_outputs(&always, &[], Output { json: true, color: false });
            let now = changes.scan();
            assert_eq!(now.changed_since(&changes.baseline), expected.iter().map(PathBuf::from).collect::<Vec<_>>());
            changes.baseline = now;
        }
    }

    #[test]
    fn another_folder_is_watched_while_builds_read_it() {
        let folder = tempfile::tempdir().unwrap();
        let [project, web] = ["project", "web"].map(|name| folder.path().join(name));
        fs::create_dir(&project).and(fs::create_dir(&web)).and(fs::write(web.join("a"), "one")).unwrap();
        let mut changes = ChangeWatcher::new(&project, &project.join("data"));
        changes.watch_inputs(std::slice::from_ref(&web), false);
        assert_eq!(changes.scan(), changes.baseline);
        fs::write(web.join("a"), "longer").unwrap();
        assert_eq!(changes.scan().changed_since(&changes.baseline), [Path::new("../web/a")]);
        changes.watch_inputs(&[], false);
        assert_eq!(changes.scan(), changes.baseline);
    }

    #[test]
    fn a_failed_build_waits_for_what_its_sources_import_and_for_new_files_beside_them() {
        let folder = tempfile::tempdir().unwrap();
        let [project, web] = ["project", "web"].map(|name| folder.path().join(name));
        let imports = "import '../rules.js'; import '../shared';";
        fs::create_dir(&project).and(fs::create_dir(&web)).and(fs::write(web.join("a.ts"), imports)).unwrap();
        let mut changes = ChangeWatcher::new(&project, &project.join("data"));
        changes.watch_inputs(&[web.join("a.ts")], true);
        changes.watch_inputs(&[], true);
        fs::create_dir(project.join("../shared")).unwrap();
        let awaited = ["../rules.ts", "../shared/index.ts", "../web/b.ts"];
        for name in awaited.into_iter().chain(["../other.ts"]) {
            fs::write(project.join(name), "").unwrap();
        }
        assert_eq!(changes.scan().changed_since(&changes.baseline), awaited.map(PathBuf::from));
    }

    #[tokio::test]
    async fn a_change_is_reported_once_it_has_settled() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("a.wasm");
        std::fs::write(&file, "one").unwrap();
        let output = Output { json: true, color: false };
        let mut changes = ChangeWatcher::new(&file, &folder.path().join("data"));
        std::fs::remove_file(&file).unwrap();
        let write = async {
            tokio::time::sleep(POLL_INTERVAL * 2).await;
            std::fs::write(&file, "two").unwrap();
            tokio::time::sleep(SETTLE_TIME / 2).await;
            std::fs::write(&file, "two, whole").unwrap();
        };
        let (changed, ()) = tokio::join!(changes.next(&[], output), write);
        assert_eq!(changes.baseline, Sources::scan(&file, None));
        let again = tokio::time::timeout(POLL_INTERVAL * 3, changes.next(&[], output)).await;
        assert!(again.is_err(), "nothing has changed since: {again:?}");
        assert_eq!(changed, [file]);
    }
}
