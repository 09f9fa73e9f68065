//! Warns of wrong SQL in a project whose copied library has no checker, with that of this program's library. It runs in
//! its own process, while the copy builds the component, and writes only into `.telegraft`.

use std::{path::Path, process::Command, thread};

use super::process::BuildProcess;
use crate::{
    BuildError, Language,
    library::{self, FOLDER},
};

/// Maximum time of a check. A migration may never end on an empty machine.
const CHECK_MS_MAX: u32 = 30_000;

/// Runs the SQL checker concurrently with `build`, and returns its warnings if the build succeeds. A failure of the
/// checker is only a warning. `kept` holds the checker's process between builds.
pub(super) fn check_during(
    project: &Path,
    main: &Path,
    kept: &mut Option<BuildProcess>,
    installation: &str,
    build: impl FnOnce() -> Result<(), BuildError>,
) -> Result<Vec<String>, BuildError> {
    let arguments = serde_json::json!([main.to_string_lossy(), library::program_path_json(), CHECK_MS_MAX]);
    let check = || {
        let mut lines: Vec<String> = Vec::new();
        BuildProcess::run_request(kept, checker_command, project, installation, &arguments, &mut |line| {
            lines.push(line.to_owned())
        })
        .ok()?;
        Some(lines)
    };
    // The checker's own output is not shown after a failure, because its stack trace would look like a failure of the
    // build.
    let unchecked = "warning: the SQL is not checked: the checker has failed, or has taken too long. It may need `telegraft module update`";
    thread::scope(|scope| {
        let checked = scope.spawn(check);
        build().map(|()| checked.join().ok().flatten().unwrap_or_else(|| vec![unchecked.to_owned()]))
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
        let said = check_during(folder.path(), Path::new("module.ts"), &mut None, "", || Ok(())).unwrap();
        assert!(said.len() == 1 && said[0].starts_with("warning: the SQL is not checked"), "{said:?}");
    }
}
