//! Builds modules written in Python: a virtual environment in the project has componentize-py,
//! which puts CPython, the sources and the packages they import into one component, and stubs
//! CPython's calls to the operating system.
//!
//! All generated files are in the project's `.telegraft`:
//!
//! | | |
//! |---|---|
//! | `venv/` | for this computer: the componentize-py version pinned in `requirements-build.txt`, and the Python for native tests |
//! | `guest/lib/site-packages/` | for the component: the packages pinned in `requirements.txt`, pure Python only |
//! | `generated/telegraft_description.py` | name, version and service, from the manifest and the `.proto` |
//! | `sources/` | a copy of the project, without the output of tools |

use std::{
    env,
    ffi::OsString,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::{BuildError, Manifest, component, generated::Generated, service, tool, wit_folder};

/// The oldest Python that componentize-py supports.
const PYTHON_MIN: (u32, u32) = (3, 10);

/// The Python version inside the component, for packages that depend on it.
const GUEST_PYTHON: &str = "3.14";

const GET_PYTHON: &str = "install Python 3.10 or later with its module venv (on Debian: apt-get install python3 python3-venv), \
                          or set the variable TELEGRAFT_PYTHON to its path";

const GET_PACKAGES: &str = "pip (it needs a package index; PIP_INDEX_URL sets another than the default)";

/// A script that tells whether the module can migrate its data back. Its argument is the folder of the sources.
const IS_REVERSIBLE: &str = "\
import importlib, sys
import telegraft_description
sys.path.insert(0, sys.argv[1])
sys.exit(not importlib.import_module(telegraft_description.MAIN).module.is_reversible)
";

/// The folder of the component's packages, relative to [`Generated`].
const GUEST_PACKAGES: &str = "guest/lib/site-packages";

/// Builds the project's component into the file `out`. Reports progress to `say`, line by line.
///
/// # Errors
///
/// Fails if a tool is missing, or if a tool rejects the sources.
pub fn build(project: &Path, manifest: &Manifest, out: &Path, say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    let made = Generated::of(project)?;
    let main = main_of(project, manifest)?;
    let service = service::file_descriptor_set(project, manifest)?;
    prepare(project, &made, say)?;
    let version = manifest.version.as_deref().unwrap_or("0.0.0");
    made.write("generated/telegraft_description.py", &description(&manifest.name, version, &main, &service))?;
    made.copy_sources(project, "sources")?;
    let mut question = Command::new(made.path("venv/bin/python"));
    question.args(["-B", "-c", IS_REVERSIBLE]).arg(made.path("sources"));
    let world = component::world(tool::says_yes(&mut question)?);

    say("Building a component from Python and the module");
    let packages = made.path(GUEST_PACKAGES);
    let compiled = compiled_in(&packages)?;
    componentize(project, world, &made, out, say)?;
    if compiled_in(&packages)? > compiled {
        // The component contains Python's memory after the imports, and compiling the packages leaves megabytes of
        // garbage in it. They are compiled now, so a second run only loads them.
        say("The packages are compiled now; building the component again, which makes it smaller (only this time)");
        componentize(project, world, &made, out, say)?;
    }
    Ok(())
}

/// Runs componentize-py on the prepared folders.
fn componentize(
    project: &Path,
    world: &str,
    made: &Generated,
    out: &Path,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    let mut command = Command::new(made.path("venv/bin/componentize-py"));
    // The command runs in the current folder, because `out` and the WIT folder may be relative to it.
    command.arg("--wit-path").arg(wit_folder(project));
    command.args(["--world", world, "--quiet", "componentize", "--stub-wasi"]);
    for folder in ["sources", "generated"] {
        command.arg("--python-path").arg(made.path(folder));
    }
    command.arg("--output").arg(out).arg("telegraft.component");
    // componentize-py takes packages only from this environment.
    command.env("VIRTUAL_ENV", made.path("guest")).env_remove("PYTHONPATH").env_remove("PYTHONHOME");
    // The backtrace of componentize-py would hide the module's.
    command.env("RUST_BACKTRACE", "0");
    tool::run(&mut command, "componentize-py", "remove the project's folder .telegraft, and build again", say)
}

/// The number of compiled Python files in a folder.
fn compiled_in(folder: &Path) -> Result<usize, BuildError> {
    let mut compiled = 0;
    for entry in fs::read_dir(folder).map_err(BuildError::at(folder))? {
        let entry = entry.map_err(BuildError::at(folder))?;
        let path = entry.path();
        if entry.file_type().map_err(BuildError::at(&path))?.is_dir() {
            compiled += compiled_in(&path)?;
        } else if path.extension().is_some_and(|ending| ending == "pyc") {
            compiled += 1;
        }
    }
    Ok(compiled)
}

/// The Python import name of the manifest's `main`, which is `module.py` by default.
fn main_of(project: &Path, manifest: &Manifest) -> Result<String, BuildError> {
    let main = manifest.main.clone().unwrap_or_else(|| PathBuf::from("module.py"));
    let file = project.join(&main);
    let wrong = |why: &str| BuildError::invalid(&file, why);
    if !file.is_file() {
        return Err(wrong("the file does not exist; set `main` in telegraft.toml to the module's source"));
    }
    let stem = main.with_extension("");
    let parts: Vec<_> = stem.iter().map(|part| part.to_string_lossy()).filter(|part| part != ".").collect();
    let is_name = |part: &str| {
        !part.starts_with(|first: char| first.is_ascii_digit())
            && part.chars().all(|letter| letter.is_alphanumeric() || letter == '_')
    };
    if main.extension().is_none_or(|ending| ending != "py") || !parts.iter().all(|part| is_name(part)) {
        return Err(wrong(
            "Python cannot import a file of this name; set `main` in telegraft.toml to the module's source",
        ));
    }
    Ok(parts.join("."))
}

/// Creates the Python environments if their inputs have changed.
fn prepare(project: &Path, made: &Generated, say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    let requirements = |name: &str| {
        let file = project.join(name);
        telegraft_ports::input::text(&file).map(|text| (file.clone(), text)).map_err(BuildError::at(file))
    };
    let (build_file, build) = requirements("requirements-build.txt")?;
    let (guest_file, guest) = requirements("requirements.txt")?;
    let interpreter = interpreter();
    let texts = [&*interpreter.to_string_lossy(), &build, &guest];
    let python = made.path("venv/bin/python");
    if made.is_made_from("python", &texts) && python.exists() {
        return Ok(());
    }
    require(&interpreter)?;

    say("Creating the project's Python environment in .telegraft (once; downloads about 30 MB)");
    let mut command = Command::new(&interpreter);
    command.args(["-m", "venv", "--clear"]).arg(made.path("venv"));
    tool::run(&mut command, "python -m venv", GET_PYTHON, say)?;
    tool::run(pip(&python).arg("--requirement").arg(build_file), GET_PACKAGES, GET_PYTHON, say)?;
    let packages = made.clear(GUEST_PACKAGES)?;
    fs::create_dir_all(&packages).map_err(BuildError::at(&packages))?;
    let mut command = pip(&python);
    command.args(["--only-binary=:all:", "--implementation=py", "--platform=any", "--python-version", GUEST_PYTHON]);
    command.arg("--target").arg(&packages).arg("--requirement").arg(guest_file);
    tool::run(&mut command, GET_PACKAGES, GET_PYTHON, say)?;

    // Makes the packages visible to native tests.
    let site = site_packages(&python)?.join("telegraft.pth");
    let paths = format!("{}\n{}\n", packages.display(), made.path("generated").display());
    fs::write(&site, paths).map_err(BuildError::at(&site))?;
    made.made_from("python", &texts)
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
fn require(interpreter: &OsString) -> Result<(), BuildError> {
    let tool = format!("Python ({})", interpreter.to_string_lossy());
    let missing = |problem: String| BuildError::MissingTool {
        tool: tool.clone(),
        problem,
        advice: GET_PYTHON.to_owned(),
        source: None,
    };
    let mut command = Command::new(interpreter);
    command.args(["-c", "import sys; print(*sys.version_info[:2]); import venv, ensurepip"]).stdin(Stdio::null());
    let printed = command.output().map_err(|error| BuildError::not_run(&tool, error, GET_PYTHON))?;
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
fn description(name: &str, version: &str, main: &str, service: &[u8]) -> String {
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
