//! Checks the links in this repository's Markdown: each link to a file, folder or heading of the repository must have
//! an existing target. Needs no cluster and no network.

use std::{
    collections::BTreeSet,
    fs,
    path::{Component, Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

/// Folders without texts that people write.
const SKIPPED_FOLDERS: &[&str] =
    &[".git", ".telegraft", "target", "data", "telegraft-dev", "proptest-regressions", "node_modules"];

/// The folder with the templates of new projects. Their links are relative to a project that is created from them.
const TEMPLATES: &str = "host/tools/author/templates/";

/// The table of contents.
const SUMMARY: &str = "docs/SUMMARY.md";

/// A link in a text.
#[derive(Debug, PartialEq, Eq)]
struct Link {
    line: usize,
    target: String,
}

fn root() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().unwrap_or(tests).to_owned()
}

/// All Markdown files with their paths from the root.
fn markdown() -> Result<Vec<(String, String)>> {
    let root = root();
    let mut found = Vec::new();
    let mut folders = vec![root.clone()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).with_context(|| format!("reading {}", folder.display()))? {
            let path = entry?.path();
            let last = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if path.is_dir() {
                if !SKIPPED_FOLDERS.contains(&last.as_str()) {
                    folders.push(path);
                }
            } else if last.ends_with(".md") {
                let text = fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
                found.push((path.strip_prefix(&root)?.to_string_lossy().into_owned(), text));
            }
        }
    }
    found.sort();
    ensure!(found.len() > 5, "only {} Markdown files below {}: is this the repository?", found.len(), root.display());
    Ok(found)
}

/// The lines outside of code blocks, with their numbers. Code within a line is blanked.
fn prose(text: &str) -> Vec<(usize, String)> {
    let mut lines = Vec::new();
    let mut fenced = false;
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
        } else if !fenced && !line.starts_with("    ") {
            lines.push((number, line.to_owned()));
        }
    }
    lines
}

/// Blanks the `code` in a line.
fn without_code(line: &str) -> String {
    line.split('`').enumerate().map(|(at, part)| if at % 2 == 0 { part } else { "code" }).collect::<Vec<_>>().join(" ")
}

/// Finds the links in a text: `[words](target)`.
fn links(text: &str) -> Vec<Link> {
    let mut links = Vec::new();
    for (line, prose) in prose(text) {
        for part in without_code(&prose).split("](").skip(1) {
            if let Some((target, _)) = part.split_once(')') {
                links.push(Link { line, target: target.to_owned() });
            }
        }
    }
    links
}

/// The anchors of a text's headings, as GitHub creates them.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for (_, line) in prose(text) {
        let words = line.trim_start_matches('#');
        if line.len() == words.len() || !words.starts_with(' ') {
            continue;
        }
        let anchor: String = words
            .trim()
            .chars()
            .filter(|char| char.is_alphanumeric() || matches!(char, ' ' | '-' | '_'))
            .map(|char| if char == ' ' { '-' } else { char })
            .collect::<String>()
            .to_lowercase();
        let mut unique = anchor.clone();
        let mut times = 0;
        while !anchors.insert(unique.clone()) {
            times += 1;
            unique = format!("{anchor}-{times}");
        }
    }
    anchors
}

/// The path from the root for a link's target, without `.` and `..`; `None` if it is outside of the repository.
fn resolve(from: &str, target: &str) -> Option<String> {
    let mut parts: Vec<String> = Vec::new();
    for part in Path::new(from).parent().unwrap_or(Path::new("")).join(target).components() {
        match part {
            Component::Normal(name) => parts.push(name.to_string_lossy().into_owned()),
            Component::ParentDir => drop(parts.pop()?),
            Component::CurDir => {}
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(parts.join("/"))
}

/// Why the target of a link in the file `from` does not exist; `None` if it does.
fn broken(root: &Path, from: &str, text: &str, target: &str) -> Option<String> {
    if ["https://", "http://", "mailto:"].iter().any(|start| target.starts_with(start)) {
        return None;
    }
    let (path, anchor) = target.split_once('#').map_or((target, None), |(path, anchor)| (path, Some(anchor)));
    let other = if path.is_empty() {
        None
    } else {
        let Some(path) = resolve(from, path) else { return Some("it leaves the repository".to_owned()) };
        if !root.join(&path).exists() {
            return Some(format!("there is no {path}"));
        }
        Some(path)
    };
    let anchor = anchor?;
    let text = match &other {
        None => text.to_owned(),
        Some(path) => fs::read_to_string(root.join(path)).unwrap_or_default(),
    };
    (!anchors(&text).contains(anchor))
        .then(|| format!("{} has no heading #{anchor}", other.as_deref().unwrap_or("the file itself")))
}

#[test]
fn every_link_within_the_repository_leads_somewhere() -> Result<()> {
    let root = root();
    let mut wrong = Vec::new();
    let mut count = 0;
    for (name, text) in markdown()?.iter().filter(|(name, _)| !name.starts_with(TEMPLATES)) {
        for Link { line, target } in links(text) {
            count += 1;
            if let Some(why) = broken(&root, name, text, &target) {
                wrong.push(format!("{name}:{line}: {target}: {why}"));
            }
        }
    }
    ensure!(count > 20, "only {count} links found: does this test read them?");
    ensure!(wrong.is_empty(), "links that lead nowhere:\n  {}", wrong.join("\n  "));
    Ok(())
}

#[test]
fn the_table_of_contents_has_every_page() -> Result<()> {
    let summary = fs::read_to_string(root().join(SUMMARY))?;
    let listed: Vec<String> = links(&summary).iter().filter_map(|link| resolve(SUMMARY, &link.target)).collect();
    let pages =
        markdown()?.into_iter().map(|(name, _)| name).filter(|name| name.starts_with("docs/") && name != SUMMARY);
    let missing: Vec<String> = pages.filter(|name| !listed.contains(name)).collect();
    ensure!(missing.is_empty(), "{SUMMARY} lacks {missing:?}");
    Ok(())
}

#[test]
fn pages_that_messages_and_comments_name_exist() -> Result<()> {
    // These are as the releases wrote them.
    let frozen = [":!tests/modules/contract-0.1", ":!tests/releases/*/*"];
    let mut grep = Command::new("git");
    let found =
        grep.args(["grep", "-IonE", r"\bdocs/[A-Za-z/-]+\.md", "--"]).args(frozen).current_dir(root()).output()?;
    ensure!(found.status.success(), "{found:?}");
    let found = String::from_utf8(found.stdout)?;
    let exists = |line: &&str| line.rsplit(':').next().is_some_and(|page| root().join(page).is_file());
    let wrong: Vec<&str> = found.lines().filter(|line| !exists(line)).collect();
    ensure!(wrong.is_empty(), "pages that do not exist:\n  {}", wrong.join("\n  "));
    Ok(())
}

#[test]
fn links_are_read_from_prose_and_not_from_code() {
    let text = "[a](b.md) and [c](d.md#e)\n```\n[f](g)\n```\n    [h](i)\n`[j](k)` [`l`](m/n.rs)\n";
    let found = links(text);
    let expected = [(1, "b.md"), (1, "d.md#e"), (6, "m/n.rs")];
    assert_eq!(found, expected.map(|(line, target)| Link { line, target: target.to_owned() }));
}

#[test]
fn anchors_are_those_of_the_headings() {
    let text = "# The `telegraft` binary\n## A, b & c!\n## Twice\n## Twice\n```\n# no heading\n```\n#no heading\n";
    let expected = ["the-telegraft-binary", "a-b--c", "twice", "twice-1"].map(str::to_owned);
    assert_eq!(anchors(text), BTreeSet::from(expected));
}

#[test]
fn a_link_that_leads_nowhere_is_noticed() {
    let root = root();
    let broken = |target: &str| broken(&root, SUMMARY, "# Here\n", target);
    for target in ["https://example.org/x", "#here", "../README.md", "start.md", "../host/raft", "./start.md"] {
        assert_eq!(broken(target), None, "{target}");
    }
    for target in ["#there", "nothing.md", "../../README.md", "../README.md#no-such-heading", "/etc/hosts"] {
        assert!(broken(target).is_some(), "{target}");
    }
}
