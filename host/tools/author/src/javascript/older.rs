//! Builds a project whose library has no build of its own, as those of release 021b4586 and before: esbuild bundles the
//! sources, and componentize-js puts the bundle into a component with its engine, with all system interfaces disabled.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use super::inputs;
use crate::{BuildError, component, generated::GeneratedFolder, library::wit_folder, tool};

const REBUILD_ADVICE: &str = "remove the module's folders .telegraft and node_modules, and build again";

/// The exit status of [`IS_REVERSIBLE`] for a module that has no downgrade.
const NOT_REVERSIBLE: i32 = 42;

/// A script that tells whether the module can migrate its data back. Its argument is the bundle of the main file.
const IS_REVERSIBLE: &str = "process.exit((await import(process.argv[1])).default.isReversible ? 0 : 42)";

/// Builds the component of the source file `main` into the file `out`. All paths are absolute.
pub(super) fn build(
    project: &Path,
    generated: &GeneratedFolder,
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
    let bundle = generated.path("bundle.js");
    let main_bundle = generated.path("main.mjs");
    let entry = project.join("telegraft").join("component.js");
    tool::run(esbuild(&entry, &bundle).arg("--log-level=warning"), "esbuild", REBUILD_ADVICE, say)?;
    tool::run(esbuild(main, &main_bundle).arg("--log-level=error"), "esbuild", REBUILD_ADVICE, say)?;

    // Only the status `NOT_REVERSIBLE` drops the export of the downgrade. If the script fails because the sources are
    // wrong, componentize-js reports that below.
    let mut reversibility_check = Command::new("node");
    reversibility_check.args(["--input-type=module", "--eval", IS_REVERSIBLE]).arg(&main_bundle);
    let status = reversibility_check.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    let world = component::world(status.map_err(BuildError::at("node"))?.code() != Some(NOT_REVERSIBLE));

    say("Building a component from the engine and the module");
    let mut command = Command::new(tools.join("componentize-js"));
    command.arg(&bundle).arg("--wit").arg(wit_folder(project)).args(["--world-name", world]);
    // The component would import every interface that is not disabled, and hosts provide none of them.
    command.args(["--disable", "stdio", "random", "clocks", "http", "fetch-event", "--out"]).arg(out);
    let wit = wit_folder(project).join("machine.wit");
    let lock = project.join("package-lock.json");
    inputs::build_and_record(generated, &[&bundle, &main_bundle, &wit, &lock], out, || {
        tool::run(&mut command, "componentize-js", REBUILD_ADVICE, say)
    })
}
