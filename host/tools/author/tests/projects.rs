//! New projects in every language: all files exist with the right name, and a Rust project builds
//! and passes its tests outside this repository.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use telegraft_author::{
    BuildError, Language, Manifest, NewProject, UpdateReport, build, check, has_copied_library, javascript::prepare,
    new, update,
};
use telegraft_ports::{Digest, chain};

/// A project in a temporary folder, which is removed when the first value is dropped.
fn scaffold(language: Language, name: &str) -> Result<(tempfile::TempDir, NewProject)> {
    let folder = tempfile::tempdir()?;
    let project = new(name, language, &folder.path().join(name))?;
    Ok((folder, project))
}

fn texts(project: &NewProject) -> Result<Vec<(PathBuf, String)>> {
    let read = |file: &PathBuf| {
        let path = project.folder.join(file);
        Ok((file.clone(), fs::read_to_string(&path).with_context(|| path.display().to_string())?))
    };
    project.files.iter().map(read).collect()
}

#[test]
fn a_project_has_all_its_files_with_its_own_name() -> Result<()> {
    for language in Language::ALL {
        let (_folder, project) = scaffold(language, "ship-log")?;
        let texts = texts(&project)?;
        let names: BTreeSet<&Path> = project.files.iter().map(PathBuf::as_path).collect();
        for needed in ["README.md", "telegraft.toml", ".gitignore"] {
            ensure!(names.contains(Path::new(needed)), "{language}: no {needed} in {names:?}");
        }
        ensure!(names.len() < 20 && !project.folder.join("telegraft").exists(), "{language}: {names:?}");
        let supplied = project.folder.join(".telegraft/library");
        ensure!(supplied.join("wit/machine.wit").exists() && supplied.join("LICENSE").exists(), "{language}");
        for (file, text) in texts {
            let name = file.to_string_lossy();
            ensure!(!name.ends_with(".template") && !name.contains("dot-"), "{language}: {name}");
            for placeholder in ["{{name}}", "{{snake}}"] {
                ensure!(!text.contains(placeholder), "{language}: {name} has {placeholder}");
            }
        }
        let manifest = Manifest::load(&project.folder)?;
        ensure!((manifest.name.as_str(), manifest.language) == ("ship-log", language), "{manifest:?}");
        let library = ["README.md", "telegraft/README.md"]
            .map(|page| fs::read_to_string(supplied.join(page)).unwrap_or_default())
            .concat();
        assert!(!library.contains(".md)") && !library.contains(".md#"), "a project has no other pages of the manual");
        let readme = fs::read_to_string(project.folder.join("README.md"))?;
        for part in ["# ship-log", "telegraft module build", "telegraft dev --module . --watch"] {
            ensure!(readme.contains(part), "{language}: {part:?} is not in the README");
        }
    }
    Ok(())
}

#[test]
fn an_invalid_name_or_a_folder_in_use_is_refused_and_nothing_is_written() -> Result<()> {
    let folder = tempfile::tempdir()?;
    for name in ["", "Ship", "ship_log", "../ship", "1st", "test"] {
        let place = folder.path().join("new");
        let error = new(name, Language::Rust, &place).unwrap_err();
        ensure!(error.is_usage() && !place.exists(), "{name}: {error}");
    }
    let taken = folder.path().join("taken");
    fs::create_dir(&taken)?;
    fs::write(taken.join("mine"), "text")?;
    for (place, part) in [(taken.clone(), "not empty"), (taken.join("mine"), "is a file")] {
        let error = new("ship", Language::Rust, &place).unwrap_err();
        ensure!(error.is_usage() && chain(&error).contains(part), "{error:?}");
    }
    ensure!(fs::read_dir(&taken)?.count() == 1, "something was written");
    fs::remove_file(taken.join("mine"))?;
    new("ship", Language::Rust, &taken)?;
    Ok(())
}

#[test]
fn an_update_converts_a_copied_library_and_loses_nothing_of_the_author() {
    const TOOLS: &str = "requirements-build.txt";
    for (language, forwarded) in [
        (Language::Python, "testing.py"),
        (Language::Rust, "guest/build/Cargo.toml"),
        (Language::Typescript, "testing.ts"),
    ] {
        let (_folder, NewProject { folder: project, .. }) = scaffold(language, "poll").unwrap();
        let text = |place: &str| fs::read_to_string(project.join(place)).unwrap();
        let put = |place: &str, text: &str| fs::write(project.join(place), text).unwrap();
        assert_eq!(update(&project, &mut |_| {}).unwrap(), UpdateReport::default());

        fs::create_dir_all(project.join("telegraft/wit")).unwrap();
        let mut record = String::new();
        for (name, now) in [("wit/machine.wit", "earlier"), ("edited", "mine"), ("../README.md", "earlier")] {
            record = format!("{record}{}  telegraft/{name}\n", Digest::of(b"earlier"));
            put(&format!("telegraft/{name}"), now);
        }
        put("telegraft/digests.txt", &record);
        put("telegraft/added", "mine");
        put(".telegraft.old", "older");
        put(TOOLS, "componentize-py==0.1\nmine==1\n");
        assert!(has_copied_library(&project));

        let updated = update(&project, &mut |_| {}).unwrap();
        let aside = [".telegraft.old.old/added", ".telegraft.old.old/edited"];
        assert_eq!(updated.removed, ["telegraft/digests.txt", "telegraft/wit/machine.wit"].map(PathBuf::from));
        assert_eq!(updated.set_aside, aside.map(PathBuf::from));
        assert_eq!([aside[0], aside[1], ".telegraft.old", "README.md"].map(text), ["mine", "mine", "older", "earlier"]);
        assert!(text(TOOLS).starts_with("componentize-py==") && text(TOOLS).contains("mine==1"));
        assert_eq!(text(TOOLS).contains("==0.1\n"), language != Language::Python);

        // A fresh clone.
        fs::remove_dir_all(project.join(".telegraft")).unwrap();
        assert_eq!(update(&project, &mut |_| {}).unwrap(), UpdateReport::default());
        assert!(project.join("telegraft").join(forwarded).is_file() && !has_copied_library(&project));
    }
}

#[test]
fn a_second_module_shares_the_packages_and_the_library_of_another_program_is_replaced() -> Result<()> {
    let (_folder, project) = scaffold(Language::Typescript, "poll")?;
    let second = new("second", Language::Typescript, &project.folder.join("modules/second"))?.folder;
    let [changed, gone] = ["index.ts", "gone.ts"].map(|name| project.folder.join(".telegraft/library/src").join(name));
    let ours = fs::read(&changed)?;
    fs::write(&changed, "earlier")?;
    fs::write(&gone, "earlier")?;
    ensure!(update(&second, &mut |_| {})? == UpdateReport::default());
    ensure!(fs::read(&changed)? == ours && !gone.exists());
    ensure!(!second.join("package.json").exists() && !second.join(".telegraft/library").exists());
    Ok(())
}

#[test]
fn the_teams_template_has_two_modules_and_nothing_of_the_poll() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let project = telegraft_author::new_teams("crew", folder.path())?;
    for module in ["roster", "team"] {
        ensure!(Manifest::load(&project.folder.join(module))?.name == module);
    }
    for file in project.files.iter().filter(|file| !file.ends_with("package-lock.json")) {
        let text = fs::read_to_string(project.folder.join(file))?.to_lowercase();
        ensure!(!text.contains("poll") && !text.contains("{{name}}"), "{}", file.display());
    }
    Ok(())
}

/// In a fresh clone, `npm ci` has only the lock file to learn what the library needs.
#[test]
fn the_lock_file_has_all_packages_of_the_starter_and_the_library() -> Result<()> {
    let folder = tempfile::tempdir()?;
    telegraft_author::new_application("poll", folder.path())?;
    let json = |file: PathBuf| -> Result<serde_json::Value> { Ok(serde_json::from_slice(&fs::read(file)?)?) };
    let lock = json(folder.path().join("package-lock.json"))?;
    // Without a name, npm would write that of each clone's folder into the file.
    ensure!(lock["name"] == "poll" && lock["packages"][""]["name"] == "poll");
    for place in ["", ".telegraft/library"] {
        let package = json(folder.path().join(place).join("package.json"))?;
        for key in ["name", "version", "dependencies", "devDependencies"] {
            ensure!(lock["packages"][place][key] == package[key], "{key} of {place:?}: see docs/internals/hacking.md");
        }
    }
    Ok(())
}

/// `module update` leaves a project's lock file alone, and `npm ci` fails if that lacks a dependency of the library.
#[test]
fn the_lock_file_of_release_0_5_0_still_has_all_packages_of_the_library() -> Result<()> {
    let (_folder, project) = scaffold(Language::Typescript, "poll")?;
    let library: serde_json::Value =
        serde_json::from_slice(&fs::read(project.folder.join(".telegraft/library/package.json"))?)?;
    let locked = serde_json::json!({
        "@bufbuild/protobuf": "2.17.0", "@types/node": "20.19.0", "acorn": "8.19.2", "componentize-qjs": "0.5.0",
        "esbuild": "0.28.2", "typescript": "7.1.2", "whatwg-url": "14.2.0",
    });
    for (name, allowed) in library["dependencies"].as_object().into_iter().flatten() {
        let mut versions = allowed.as_str().unwrap_or_default().split(" || ");
        ensure!(versions.any(|version| locked[name.as_str()] == version), "{name} must be {allowed}");
    }
    assert_eq!(
        library["dependencies"].as_object().map(serde_json::Map::len),
        locked.as_object().map(serde_json::Map::len)
    );
    Ok(())
}

#[test]
fn npm_installs_despite_a_declared_manager_until_that_has_a_lock_file() -> Result<()> {
    for declaration in ["yarn@1.22.22", "bun@1.2.0", "pnpm@10.0.0"] {
        let folder = tempfile::tempdir()?;
        let root = folder.path();
        let package = serde_json::json!({ "packageManager": declaration, "dependencies": { "rules": "file:rules" } });
        fs::write(root.join("package.json"), package.to_string())?;
        fs::write(root.join("package-lock.json"), r#"{"lockfileVersion": 3, "packages": {}}"#)?;
        fs::create_dir(root.join("rules"))?;
        fs::write(root.join("rules/package.json"), r#"{"name": "rules", "version": "1.0.0"}"#)?;
        prepare(root, &mut |_| {})?;
        ensure!(root.join("node_modules/.package-lock.json").exists(), "npm has not run for {declaration}");

        if declaration.starts_with("yarn") {
            fs::remove_dir_all(root.join("node_modules"))?;
            fs::write(root.join("yarn.lock"), "# yarn lockfile v1\n")?;
            let refusal = chain(&prepare(root, &mut |_| {}).err().context("npm has run")?);
            ensure!(refusal.contains("Yarn manages these packages"), "{refusal}");
        }
    }
    Ok(())
}

#[test]
fn a_declared_manager_without_any_lock_file_stops_the_build() -> Result<()> {
    for declaration in ["yarn@1.22.22", "bun@1.2.0"] {
        let folder = tempfile::tempdir()?;
        let root = folder.path();
        let package = serde_json::json!({ "packageManager": declaration, "dependencies": { "rules": "file:rules" } });
        fs::write(root.join("package.json"), package.to_string())?;
        fs::create_dir(root.join("rules"))?;
        fs::write(root.join("rules/package.json"), r#"{"name": "rules", "version": "1.0.0"}"#)?;
        let refusal = chain(&prepare(root, &mut |_| {}).err().context("npm has run")?);
        ensure!(refusal.contains("manages these packages"), "{refusal}");
    }
    Ok(())
}

#[test]
fn an_update_supplies_the_library_and_the_packages_that_a_project_lacks() {
    let (_folder, NewProject { folder: project, files }) = scaffold(Language::Typescript, "poll").unwrap();
    let contents = || files.iter().map(|file| fs::read(project.join(file)).ok()).collect::<Vec<_>>();
    let before = contents();
    fs::remove_dir_all(project.join(".telegraft")).unwrap();
    for file in ["package.json", "package-lock.json", "tsconfig.json"] {
        fs::remove_file(project.join(file)).unwrap();
    }
    update(&project, &mut |_| {}).unwrap();
    assert!(contents() == before);
}

/// A new project in a fixed folder, with the target folder of the previous one, so that their dependencies are compiled
/// once. `tests/tests/authoring.rs` uses the same folder. The lock excludes other runs.
fn scaffold_with_compiled_dependencies(name: &str) -> Result<(File, NewProject)> {
    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join("projects");
    fs::create_dir_all(&root)?;
    let lock = File::create(root.join("lock"))?;
    lock.lock()?;
    let project = root.join("project");
    let kept = root.join("kept");
    if project.join("target").exists() {
        fs::rename(project.join("target"), &kept)?;
    }
    if project.exists() {
        fs::remove_dir_all(&project)?;
    }
    let scaffolded = new(name, Language::Rust, &project)?;
    if kept.exists() {
        fs::rename(&kept, project.join("target"))?;
    }
    Ok((lock, scaffolded))
}

/// Uses one project for all checks that need the compiler.
#[test]
fn a_rust_project_builds_repeatedly_outside_this_repository() -> Result<()> {
    let (_lock, project) = scaffold_with_compiled_dependencies("ship-log")?;
    let mut said = String::new();
    let built = build(&project.folder, &mut |line| said.push_str(&format!("{line}\n")))?;
    ensure!(
        built.file == project.folder.join("ship-log.wasm") && said.contains("Compiling ship-log"),
        "{built:?}\n{said}"
    );
    ensure!(check(&built.file)? == built, "the file is not the one that was checked");
    ensure!(built.exports == ["telegraft:machine/machine@0.2.0"], "{built:?}");
    ensure!(built.size < 160 * 1024, "the module has {} bytes", built.size);
    let bytes = fs::read(&built.file)?;
    let path = project.folder.to_string_lossy().into_owned();
    ensure!(!bytes.windows(path.len()).any(|bytes| bytes == path.as_bytes()), "the module contains {path}");

    // The same sources in a fresh clone give the same digest, which identifies the module.
    let elsewhere = NewProject { folder: project.folder.with_file_name("elsewhere"), ..project.clone() };
    fs::rename(&project.folder, &elsewhere.folder)?;
    fs::remove_dir_all(elsewhere.folder.join(".telegraft"))?;
    let moved = build(&elsewhere.folder, &mut |_| {});
    fs::rename(&elsewhere.folder, &project.folder)?;
    ensure!(moved?.digest == built.digest, "another folder gives another digest");

    // Sources that do not compile leave the module unchanged.
    let library = project.folder.join("src/lib.rs");
    let source = fs::read_to_string(&library)?;
    fs::write(&library, format!("{source}\nfn broken( {{}}\n"))?;
    let error = build(&project.folder, &mut |_| {}).unwrap_err();
    ensure!(matches!(&error, BuildError::ToolFailed { output, .. } if output.contains("src/lib.rs")), "{error}");
    ensure!(!error.is_usage() && fs::read(&built.file)? == bytes, "the old module is gone");

    // A library without `module!` is not a module.
    let (head, rest) = source.split_once("telegraft_guest::module!(").context("no module! in src/lib.rs")?;
    let (_, tail) = rest.split_once("});").context("no end of module! in src/lib.rs")?;
    let without = format!("{head}{tail}");
    fs::write(&library, without)?;
    let error = build(&project.folder, &mut |_| {}).unwrap_err();
    ensure!(matches!(&error, BuildError::Component { .. }) && chain(&error).contains("module!"), "{error:?}");
    fs::write(&library, source)?;

    // If a package's library is not a cdylib, the error says what to add.
    let manifest = project.folder.join("Cargo.toml");
    let text = fs::read_to_string(&manifest)?;
    fs::write(&manifest, text.replace("crate-type = [\"cdylib\", \"rlib\"]", ""))?;
    let error = build(&project.folder, &mut |_| {}).unwrap_err();
    ensure!(error.is_usage() && chain(&error).contains("crate-type"), "{error:?}");
    fs::write(&manifest, text)?;

    // The project's own tests run natively. Without optimization, they compile in a fraction of the time.
    let arguments = ["test", "--release", "--target-dir", "target"];
    let variables = [("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0".into()), ("TELEGRAFT_BIN", crate::rig::program())];
    let tested = Command::new("cargo").args(arguments).envs(variables).current_dir(&project.folder).output()?;
    let printed = String::from_utf8_lossy(&tested.stdout);
    ensure!(
        tested.status.success() && printed.contains("test result: ok. "),
        "{printed}{}",
        String::from_utf8_lossy(&tested.stderr)
    );
    Ok(())
}

#[test]
fn building_a_folder_that_is_not_a_project_says_how_to_create_one() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let error = build(folder.path(), &mut |_| {}).unwrap_err();
    ensure!(error.is_usage() && chain(&error).contains("telegraft module new"), "{error:?}");
    Ok(())
}
