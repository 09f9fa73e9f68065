//! Builds modules written in Python: a virtual environment in the project has componentize-py,
//! which puts CPython, the sources and the packages they import into one component, and stubs
//! CPython's calls to the operating system.
//!
//! All generated files are in the project's `.telegraft`:
//!
//! | | |
//! |---|---|
//! | `venv/` | for this computer: componentize-py, the other tools of `requirements-build.txt`, and the Python for native tests |
//! | `guest/lib/site-packages/` | for the component: the packages pinned in `requirements.txt`, without their native code |
//! | `generated/telegraft_description.py` | name, version and service, from the manifest and the `.proto` |
//! | `generated/telegraft_services/` | the writes that the module can call, with types for mypy |
//! | `generated/telegraft_main.py` | what componentize-py imports; beside it, the files in which that import reports to the build |
//! | `generated/telegraft_program.py` | the program whose store native tests use; no part of the component |
//! | `library/` | the package `telegraft`, unless the project has a copy |
//! | `sources/` | a copy of the project and that package, without the output of tools |

use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    fmt::Write as _,
    fs,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use telegraft_ports::Digest;

use crate::{
    BuildError, Manifest, component,
    generated::GeneratedFolder,
    library::{self, has_copied_library, wit_folder},
    service, tool,
};

/// The oldest Python that componentize-py supports.
const PYTHON_MIN: (u32, u32) = (3, 10);

/// The componentize-py whose bindings the supplied library imports. Its versions differ in these.
const COMPONENTIZE_PY: &str = "componentize-py==0.26.0";

/// The package of those bindings. The default, `wit`, could also be the name of a source or of a package.
const BINDINGS: &str = "wit_world";

/// The Python version inside the component.
const GUEST_PYTHON: &str = "3.15";

/// The version before it. Many packages with native code have no wheel for the newest Python. That code is removed,
/// so their wheel for this version works as well.
const PREVIOUS_PYTHON: &str = "3.14";

const GET_PYTHON: &str = "install Python 3.10 or later with its module venv (on Debian: apt-get install python3 python3-venv), \
                          or set the variable TELEGRAFT_PYTHON to its path";

const GET_PACKAGES: &str = "pip (it needs a package index; PIP_INDEX_URL sets another than the default)";

/// What componentize-py imports.
const MAIN: &str = include_str!("python/telegraft_main.py");

/// A script that removes the native code of installed packages, and names those whose version was lowered.
const PREPARE_PACKAGES: &str = include_str!("python/packages.py");

/// A script that writes the package `telegraft_services`.
const WRITE_SERVICES: &str = include_str!("python/services.py");

/// The folder of the component's packages, relative to [`GeneratedFolder`].
const GUEST_PACKAGES: &str = "guest/lib/site-packages";

/// What the sources' last import has written: the world that they need, lines for the author, and why it has failed.
const WORLD: &str = "generated/world";
const NOTES: &str = "generated/notes";
const FAILURE: &str = "generated/failure";

/// The minor versions of glibc that wheels are built for. Their native code is removed, so any of them will do.
const GLIBC_MINORS: RangeInclusive<u32> = 17..=42;

/// The newest component, in `.telegraft`.
const COMPONENT: &str = "component.wasm";

/// A line for the environment's `.pth` file, which Python runs when it starts. The library must replace the clocks
/// before a test imports a file that keeps one, for example as a default value.
const IMPORT_LIBRARY: &str =
    "import os, sys; sys.path.append(os.path.dirname(os.path.dirname(sys.prefix))); import telegraft";

/// Builds the project's component into the file `out`. Reports progress to `say`, line by line. Returns a hash of all
/// that it is built from.
///
/// # Errors
///
/// Fails if a tool is missing, or if a tool rejects the sources.
pub fn build(project: &Path, manifest: &Manifest, out: &Path, say: &mut dyn FnMut(&str)) -> Result<String, BuildError> {
    let generated = GeneratedFolder::open(project)?;
    let main = main_import_name(project, manifest)?;
    let service = service::file_descriptor_set(project, manifest)?;
    prepare_environments(project, &generated, say)?;
    let version = manifest.version.as_deref().unwrap_or("0.0.0");
    let description_source = generate_description(&manifest.name, version, &main, &service);
    generated.write("generated/telegraft_description.py", &description_source)?;
    generated.write("generated/telegraft_main.py", MAIN)?;
    if !has_old_library(project) {
        write_services(project, manifest, &generated, say)?;
    }
    generated.copy_sources(project, "sources")?;
    if !has_copied_library(project) {
        generated.copy_sources(&project.join(library::FOLDER).join("telegraft"), "sources/telegraft")?;
        generated.copy_sources(&wit_folder(project), "sources/telegraft/wit")?;
        generated.write("generated/telegraft_program.py", &format!("PROGRAM = {}\n", library::program_path_json()))?;
    }
    // The component is reused while its inputs are unchanged. No two builds give the same bytes, so a deployment would
    // take each new build for a new module.
    let sources = generated.digest_of("sources", |_| true)?;
    let cached_component = generated.path(COMPONENT);
    // The installed files are hashed, because `requirements.txt` need not pin the packages' versions.
    let packages = generated.digest_of(GUEST_PACKAGES, is_package_content)?;
    let callees = Digest::of(&service::with_callees(project, manifest)?).to_string();
    let inputs = [&*sources, &packages, &description_source, &callees, MAIN, WRITE_SERVICES, COMPONENTIZE_PY];
    if !generated.is_made_from(COMPONENT, &inputs) || !cached_component.is_file() {
        // Invalidate the stamp first, so that a build that fails halfway is not taken for a complete one.
        generated.record_inputs(COMPONENT, &[])?;
        build_component(project, &generated, &cached_component, say)?;
        generated.record_inputs(COMPONENT, &inputs)?;
    }
    read_report(&generated, NOTES).lines().for_each(say);
    fs::copy(&cached_component, out).map_err(BuildError::at(out))?;
    Ok(Digest::of(inputs.join("\0").as_bytes()).to_string())
}

/// Whether an installed file is a package's own. Those that pip and Python add have times, and paths of this computer.
fn is_package_content(place: &Path) -> bool {
    let is_in_dist_info = place.parent().and_then(Path::extension).is_some_and(|ending| ending == "dist-info");
    place != Path::new("bin") && !place.ends_with("__pycache__") && (!is_in_dist_info || place.ends_with("METADATA"))
}

/// Runs componentize-py, and runs it again if the first run had the wrong world, or had to compile packages.
fn build_component(
    project: &Path,
    generated: &GeneratedFolder,
    out: &Path,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    say("Building a component from Python and the module");
    let packages = generated.path(GUEST_PACKAGES);
    let compiled = count_compiled_files(&packages)?;
    // Only the sources know their world, and only while componentize-py runs them. It is usually the same as last time.
    let guessed_world = needed_world(generated).unwrap_or(component::world(false));
    componentize(project, guessed_world, generated, out, say)?;
    let world = needed_world(generated)?;
    if world != guessed_world {
        say("The module has gained or lost its downgrade or an import; building the component again (only this time)");
        componentize(project, world, generated, out, say)?;
    } else if has_old_library(project) && count_compiled_files(&packages)? > compiled {
        // The component contains Python's memory after the imports, and compiling the packages leaves megabytes of
        // garbage in it, which only later libraries clear. They are compiled now, so a second run only loads them.
        say("The packages are compiled now; building the component again, which makes it smaller (only this time)");
        componentize(project, world, generated, out, say)?;
    }
    if needed_world(generated)? != world {
        return Err(BuildError::component(out, "its downgrade or its imports differ from one build to the next"));
    }
    Ok(())
}

/// Generates the package `telegraft_services`, from the services of the project's `.proto` file and of its imports.
fn write_services(
    project: &Path,
    manifest: &Manifest,
    generated: &GeneratedFolder,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    let described = service::with_callees(project, manifest)?;
    // Without this file, mypy takes no types from the package.
    generated.write("generated/telegraft_services/py.typed", "")?;
    let descriptors = generated.path("generated/services.binpb");
    fs::write(&descriptors, described).map_err(BuildError::at(&descriptors))?;
    let mut command = Command::new(generated.path("venv/bin/python"));
    command.args(["-I", "-c", WRITE_SERVICES]).arg(descriptors);
    command.arg(generated.path("generated/telegraft_services/__init__.py"));
    tool::run(&mut command, "the generator of telegraft_services", GET_PYTHON, say)
}

/// Whether the project's library is that of release 021b4586 or an earlier one.
fn has_old_library(project: &Path) -> bool {
    has_copied_library(project) && !project.join("telegraft/loader.py").exists()
}

/// The world that the sources needed when they were last imported.
fn needed_world(generated: &GeneratedFolder) -> Result<&'static str, BuildError> {
    let file = generated.path(WORLD);
    let world = fs::read_to_string(&file).map_err(BuildError::at(file))?;
    let mut worlds = component::WORLDS.into_iter();
    Ok(worlds.find(|known| *known == world).unwrap_or(component::world(false)))
}

/// The text of a file in which the library reports to the build, such as [`NOTES`]. Empty if there is no such file.
fn read_report(generated: &GeneratedFolder, name: &str) -> String {
    fs::read_to_string(generated.path(name)).unwrap_or_default()
}

/// Runs componentize-py on the prepared folders.
fn componentize(
    project: &Path,
    world: &str,
    generated: &GeneratedFolder,
    out: &Path,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    let mut command = Command::new(generated.path("venv/bin/componentize-py"));
    // The command runs in the current folder, because `out` and the WIT folder may be relative to it.
    command.arg("--wit-path").arg(wit_folder(project));
    if !has_copied_library(project) {
        command.args(["--bindings-module", BINDINGS]);
    }
    command.args(["--world", world, "--quiet", "componentize", "--stub-wasi"]);
    for folder in ["sources", "generated"] {
        command.arg("--python-path").arg(generated.path(folder));
    }
    command.arg("--output").arg(out).arg("telegraft_main");
    // componentize-py takes packages only from this environment.
    command.env("VIRTUAL_ENV", generated.path("guest")).env_remove("PYTHONPATH").env_remove("PYTHONHOME");
    // The backtrace of componentize-py would hide the module's.
    command.env("RUST_BACKTRACE", "0");
    generated.write(NOTES, "")?;
    generated.write(FAILURE, "")?;
    let advice = "remove the module's folder .telegraft, and build again";
    match tool::run(&mut command, "componentize-py", advice, &mut |_| {}) {
        Err(BuildError::ToolFailed { tool, status, output }) => {
            // The tool's own output has the frames of the tool and of the library.
            let failure = read_report(generated, FAILURE);
            let output = if failure.is_empty() { output } else { read_report(generated, NOTES) + &failure };
            output.lines().for_each(say);
            Err(BuildError::ToolFailed { tool, status, output })
        }
        result => result,
    }
}

/// The number of compiled Python files in a folder.
fn count_compiled_files(folder: &Path) -> Result<usize, BuildError> {
    let mut compiled = 0;
    for entry in fs::read_dir(folder).map_err(BuildError::at(folder))? {
        let entry = entry.map_err(BuildError::at(folder))?;
        let path = entry.path();
        if entry.file_type().map_err(BuildError::at(&path))?.is_dir() {
            compiled += count_compiled_files(&path)?;
        } else if path.extension().is_some_and(|ending| ending == "pyc") {
            compiled += 1;
        }
    }
    Ok(compiled)
}

/// The Python import name of the manifest's `main`, which is `module.py` by default.
fn main_import_name(project: &Path, manifest: &Manifest) -> Result<String, BuildError> {
    let main = manifest.main.clone().unwrap_or_else(|| PathBuf::from("module.py"));
    let file = project.join(&main);
    let invalid = |why: &str| BuildError::invalid(&file, why);
    if !file.is_file() {
        return Err(invalid("the file does not exist; set `main` in telegraft.toml to the module's source"));
    }
    let stem = main.with_extension("");
    let parts: Vec<_> = stem.iter().map(|part| part.to_string_lossy()).filter(|part| part != ".").collect();
    let is_name = |part: &str| {
        !part.starts_with(|first: char| first.is_ascii_digit())
            && part.chars().all(|letter| letter.is_alphanumeric() || letter == '_')
    };
    if main.extension().is_none_or(|ending| ending != "py") || !parts.iter().all(|part| is_name(part)) {
        return Err(invalid(
            "Python cannot import a file of this name; set `main` in telegraft.toml to the module's source",
        ));
    }
    Ok(parts.join("."))
}

/// Creates the Python environments if their inputs have changed.
fn prepare_environments(
    project: &Path,
    generated_folder: &GeneratedFolder,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    let requirements = |name: &str| {
        let file = project.join(name);
        telegraft_ports::input::text(&file).map(|text| (file.clone(), text)).map_err(BuildError::at(file))
    };
    let (build_file, build) = requirements("requirements-build.txt")?;
    let (guest_file, guest) = requirements("requirements.txt")?;
    let interpreter = interpreter();
    let startup_lines = if has_old_library(project) {
        String::new()
    } else if has_copied_library(project) {
        IMPORT_LIBRARY.to_owned()
    } else {
        format!("{}\n{IMPORT_LIBRARY}", generated_folder.path("library").display())
    };
    let build = build + &digests_of_named_files(&build_file);
    let guest = guest + &digests_of_named_files(&guest_file);
    let texts = [&*interpreter.to_string_lossy(), &build, &guest, &startup_lines, PREPARE_PACKAGES, COMPONENTIZE_PY];
    let python = generated_folder.path("venv/bin/python");
    if generated_folder.is_made_from("python", &texts) && python.exists() {
        return Ok(());
    }
    require_python(&interpreter)?;

    say("Creating the module's Python environment in .telegraft (once; downloads about 30 MB)");
    let mut command = Command::new(&interpreter);
    command.args(["-m", "venv", "--clear"]).arg(generated_folder.path("venv"));
    tool::run(&mut command, "python -m venv", GET_PYTHON, say)?;
    tool::run(pip(&python).arg("--requirement").arg(build_file), GET_PACKAGES, GET_PYTHON, say)?;
    if !has_copied_library(project) {
        // The library comes with this program, so the project's pin may be that of another release.
        if !build.contains(COMPONENTIZE_PY) {
            say(&format!(
                "The library needs {COMPONENTIZE_PY}, so the build uses that. `telegraft module update` writes it into \
                 requirements-build.txt."
            ));
        }
        tool::run(pip(&python).arg(COMPONENTIZE_PY), GET_PACKAGES, GET_PYTHON, say)?;
    }
    install_packages(project, generated_folder, &guest_file, say)?;

    // Makes the packages visible to native tests.
    let site = site_packages(&python)?.join("telegraft.pth");
    let packages = generated_folder.path(GUEST_PACKAGES);
    let generated = generated_folder.path("generated");
    let lines = format!("{}\n{}\n{startup_lines}\n", packages.display(), generated.display());
    fs::write(&site, lines).map_err(BuildError::at(&site))?;
    generated_folder.record_inputs("python", &texts)
}

/// The digests of the files that requirements name.
fn digests_of_named_files(requirements: &Path) -> String {
    files_named_in(requirements).into_values().collect()
}

/// The files that requirements name at any depth, with their digests: further requirements, constraints and wheels.
pub(crate) fn files_named_in(requirements: &Path) -> BTreeMap<PathBuf, String> {
    let mut pending = vec![requirements.to_owned()];
    let mut digests = BTreeMap::new();
    while let Some(file) = pending.pop() {
        let text = telegraft_ports::input::text(&file).unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.split('#').next());
        for word in lines.flat_map(|line| line.split([' ', '\t', '='])) {
            let name = ["-r", "-c", "file://"].into_iter().find_map(|start| word.strip_prefix(start)).unwrap_or(word);
            if let Ok(named) = file.with_file_name(name).canonicalize()
                && named.is_file()
                && let Ok(content) = fs::read(&named)
                && digests.insert(named.clone(), Digest::of(&content).to_string()).is_none()
            {
                pending.push(named);
            }
        }
    }
    digests
}

/// Installs the component's packages, from their wheels for the component's Python, or else for the one before.
fn install_packages(
    project: &Path,
    generated: &GeneratedFolder,
    requirements: &Path,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    // A copied library has its own componentize-py, with an earlier Python.
    if !has_copied_library(project) {
        let mut lines = Vec::new();
        let mut keep_line = |line: &str| lines.push(line.to_owned());
        if install_wheels(project, generated, requirements, GUEST_PYTHON, &mut keep_line).is_ok() {
            for line in &lines {
                say(line);
            }
            return Ok(());
        }
    }
    install_wheels(project, generated, requirements, PREVIOUS_PYTHON, say)
}

/// Replaces the component's packages with the wheels for a version of Python, without their native code.
fn install_wheels(
    project: &Path,
    generated: &GeneratedFolder,
    requirements: &Path,
    python_version: &str,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    let python = generated.path("venv/bin/python");
    let packages = generated.clear(GUEST_PACKAGES)?;
    fs::create_dir_all(&packages).map_err(BuildError::at(&packages))?;
    let mut command = pip(&python);
    command.args(["--only-binary=:all:", "--no-compile", "--python-version", python_version]);
    let is_old = has_old_library(project);
    let advice = if is_old {
        // Such a project keeps the versions that it has had.
        command.args(["--implementation=py", "--platform=any"]);
        "This module can use only packages without any native code. After `telegraft module update`, it can use those \
         whose native code is optional, and the build names the others."
    } else {
        // Without these platforms, pip would go back to a package's last version that had no native code.
        command.args(["--implementation=cp", "--platform=manylinux2014_x86_64"]);
        command.args(GLIBC_MINORS.map(|minor| format!("--platform=manylinux_2_{minor}_x86_64")));
        "A module can use only packages that have a wheel, and that work without native code."
    };
    command.arg("--target").arg(&packages).arg("--requirement").arg(requirements);
    match tool::run(&mut command, GET_PACKAGES, GET_PYTHON, say) {
        Err(BuildError::ToolFailed { tool, status, output }) => {
            say(advice);
            return Err(BuildError::ToolFailed { tool, status, output: format!("{output}\n{advice}") });
        }
        result => result?,
    }
    let mut command = Command::new(&python);
    // With `-I`, no file in the current folder can take the place of a part of Python's library.
    command.args(["-I", "-c", PREPARE_PACKAGES]).arg(&packages).arg(requirements);
    command.arg(if is_old { "warning" } else { "error" });
    tool::run(&mut command, "the check of the packages", GET_PYTHON, say)
}

fn pip(python: &Path) -> Command {
    let mut command = Command::new(python);
    command.args(["-m", "pip", "install", "--quiet", "--no-input", "--disable-pip-version-check"]);
    command
}

/// The Python interpreter that creates the environment.
pub(crate) fn interpreter() -> OsString {
    env::var_os("TELEGRAFT_PYTHON").filter(|name| !name.is_empty()).unwrap_or_else(|| "python3".into())
}

/// Checks that Python is complete and new enough. Its own messages about missing parts are easily misread.
fn require_python(interpreter: &OsString) -> Result<(), BuildError> {
    let tool = format!("Python ({})", interpreter.to_string_lossy());
    let missing = |problem: String| BuildError::MissingTool {
        tool: tool.clone(),
        problem,
        advice: GET_PYTHON.to_owned(),
        source: None,
    };
    let mut command = Command::new(interpreter);
    command.args(["-c", "import sys; print(*sys.version_info[:2]); import venv, ensurepip"]).stdin(Stdio::null());
    let printed = command.output().map_err(|error| BuildError::tool_not_started(&tool, error, GET_PYTHON))?;
    let text = String::from_utf8_lossy(&printed.stdout);
    if text.is_empty() {
        return Err(missing(format!("it fails: {}", String::from_utf8_lossy(&printed.stderr).trim())));
    }
    let mut numbers = text.split_whitespace().map(|number| number.parse::<u32>().unwrap_or(0));
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if version < PYTHON_MIN {
        return Err(missing(format!("it is version {}.{}", version.0, version.1)));
    }
    if !printed.status.success() {
        return Err(missing("its module venv is not installed".to_owned()));
    }
    Ok(())
}

/// The folder of installed packages of an environment's Python.
fn site_packages(python: &Path) -> Result<PathBuf, BuildError> {
    let mut command = Command::new(python);
    command.args(["-c", "import sysconfig; print(sysconfig.get_path('purelib'))"]).stdin(Stdio::null());
    let printed = command.output().map_err(BuildError::at(python))?;
    Ok(PathBuf::from(String::from_utf8_lossy(&printed.stdout).trim()))
}

/// Generates the source file with the module's name, version and service.
fn generate_description(name: &str, version: &str, main: &str, service: &[u8]) -> String {
    let mut text =
        "\"\"\"Generated by `telegraft module build` from telegraft.toml and the .proto file.\"\"\"\n\n".to_owned();
    for (constant, value) in [("NAME", name), ("VERSION", version), ("MAIN", main)] {
        // A JSON string is a Python string.
        let _ = writeln!(text, "{constant} = {}", serde_json::Value::from(value));
    }
    text.push_str("SERVICE = b\"");
    for byte in service {
        let _ = write!(text, "\\x{byte:02x}");
    }
    text.push_str("\"\n");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_project_pins_the_tool_that_the_library_needs() {
        let tools = include_str!("../templates/python/requirements-build.txt");
        assert!(tools.lines().any(|line| line == COMPONENTIZE_PY), "{tools}");
    }

    #[test]
    fn an_edit_of_a_file_that_requirements_include_is_noticed() {
        let folder = tempfile::tempdir().unwrap();
        let after = |name: &str, text: &str| {
            fs::write(folder.path().join(name), text).unwrap();
            digests_of_named_files(&folder.path().join("requirements.txt"))
        };
        assert_eq!(after("requirements.txt", "a==1 # see requirements.txt\n-r more.txt"), "");
        after("more.txt", "--constraint=lock.txt\n-rmore.txt");
        assert_ne!(after("lock.txt", "b==1"), after("lock.txt", "b==2"));
    }
}
