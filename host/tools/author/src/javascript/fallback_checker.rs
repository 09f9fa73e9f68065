//! Checks the SQL of a project whose copied library has no checker, with that of this program's library. It runs in
//! its own process, while the copy builds the component, and writes only into `.telegraft`.

use std::{path::Path, process::Command, thread};

use super::process::BuildProcess;
use crate::{
    BuildError, Language,
    library::{self, FOLDER},
};

/// Maximum time of a check. A migration may never end on an empty machine.
const CHECK_MS_MAX: u32 = 30_000;

/// What the checker has found.
pub(super) struct SqlReport {
    /// Its warnings and errors.
    pub lines: Vec<String>,
    /// An error if rows would lose values.
    pub verdict: Result<(), BuildError>,
}

/// Runs the SQL checker concurrently with `build`, and returns its report if the build succeeds. A crash of the
/// checker is only a warning. `kept` holds the checker's process between builds.
pub(super) fn check_during(
    project: &Path,
    main: &Path,
    kept: &mut Option<BuildProcess>,
    installation: &str,
    build: impl FnOnce() -> Result<(), BuildError>,
) -> Result<SqlReport, BuildError> {
    let arguments = serde_json::json!([main.to_string_lossy(), library::program_path_json(), CHECK_MS_MAX]);
    let check = || {
        let mut lines: Vec<String> = Vec::new();
        let verdict =
            BuildProcess::run_request(kept, checker_command, project, installation, &arguments, &mut |line| {
                lines.push(line.to_owned())
            });
        // Only a process that has answered is kept.
        kept.is_some().then_some(SqlReport { lines, verdict })
    };
    // The checker's own output is not shown after a crash, because its stack trace would look like a failure of the
    // build.
    let unchecked = "warning: the SQL is not checked: the checker has failed, or has taken too long. It may need `telegraft module update`";
    let crash_report = SqlReport { lines: vec![unchecked.to_owned()], verdict: Ok(()) };
    thread::scope(|scope| {
        let checked = scope.spawn(check);
        build().map(|()| checked.join().ok().flatten().unwrap_or(crash_report))
    })
}

fn checker_command(project: &Path) -> Result<Command, BuildError> {
    library::supply(project, Language::Typescript)?;
    let mut command = Command::new("node");
    command.current_dir(project).arg("--import").arg(format!("./{FOLDER}/src/loader.js"));
    command.arg(format!("{FOLDER}/src/build/sql/copied.ts"));
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checker_that_lacks_its_packages_gives_one_warning() {
        let folder = tempfile::tempdir().unwrap();
        let report = check_during(folder.path(), Path::new("module.ts"), &mut None, "", || Ok(())).unwrap();
        report.verdict.unwrap();
        let said = report.lines;
        assert!(said.len() == 1 && said[0].starts_with("warning: the SQL is not checked"), "{said:?}");
    }
}
