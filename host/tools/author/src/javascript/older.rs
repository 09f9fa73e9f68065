//! Builds a project whose library has no build of its own, as those of release 021b4586 and before: esbuild bundles the sources,
//! and componentize-js puts the bundle into a component with its engine, with all system interfaces disabled.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use super::inputs;
use crate::{BuildError, component, generated::Generated, library::wit_folder, tool};

const AGAIN: &str = "remove the module's folders .telegraft and node_modules, and build again";

/// The exit status of [`IS_REVERSIBLE`] for a module that has no downgrade.
const NOT_REVERSIBLE: i32 = 42;

/// A script that tells whether the module can migrate its data back. Its argument is the bundle of the main file.
const IS_REVERSIBLE: &str = "process.exit((await import(process.argv[1])).default.isReversible ? 0 : 42)";

/// Builds the component of the source file `main` into the file `out`. All paths are absolute.
pub(super) fn build(
    project: &Path,
    made: &Generated,
    main: &Path,
    out: &Path,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    let tools = project.join("node_modules").join(".bin");
    let esbuild = |entry: &Path, bundle: &Path| {
        let mut command = Command::new(tools.join("esbuild"));
        // The bundle names its files relative to this folder.
        command.current_dir(project);
        command.arg(entry).args(["--bundle", "--format=esm", "--target=es2022", "--external:telegraft:*"]);
        command.arg(format!("--alias:telegraft-module={}", main.display()));
        command.arg(format!("--outfile={}", bundle.display()));
        command
    };
    say("Bundling the sources");
    let bundle = made.path("bundle.js");
    let alone = made.path("main.mjs");
    let entry = project.join("telegraft").join("component.js");
    tool::run(esbuild(&entry, &bundle).arg("--log-level=warning"), "esbuild", AGAIN, say)?;
    tool::run(esbuild(main, &alone).arg("--log-level=error"), "esbuild", AGAIN, say)?;

    // Only a clear no drops the export. If the sources are wrong, componentize-js reports it.
    let mut question = Command::new("node");
    question.args(["--input-type=module", "--eval", IS_REVERSIBLE]).arg(&alone);
    let answer = question.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    let world = component::world(answer.map_err(BuildError::at("node"))?.code() != Some(NOT_REVERSIBLE));

    say("Building a component from the engine and the module");
    let mut command = Command::new(tools.join("componentize-js"));
    command.arg(&bundle).arg("--wit").arg(wit_folder(project)).args(["--world-name", world]);
    // The component would import every interface that is not disabled, and hosts provide none of them.
    command.args(["--disable", "stdio", "random", "clocks", "http", "fetch-event", "--out"]).arg(out);
    let wit = wit_folder(project).join("machine.wit");
    let lock = project.join("package-lock.json");
    inputs::note(made, &[&bundle, &alone, &wit, &lock], out, || tool::run(&mut command, "componentize-js", AGAIN, say))
}
