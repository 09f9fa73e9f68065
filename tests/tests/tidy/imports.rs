//! Finds which files of a crate use which others, from `use` declarations and paths, without test code. A name that a
//! file only re-exports (`pub use`) counts as a use of the file that defines it. A module's `tests.rs` has a weaker
//! rule: it does not name an outside module that uses the tested one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use proc_macro2::{TokenStream, TokenTree};
use syn::{
    Attribute, Item, ItemMod, ItemUse, UseTree, Visibility,
    visit::{self, Visit},
};

use crate::tree::{ensure_none, packages, root};

/// The path of a module below the crate's root, one segment each. The root's path is empty.
type ModulePath = Vec<String>;

/// The files of a crate, and their uses of each other.
struct Crate {
    /// For each file, the files that it uses. Paths are relative to the repository's root.
    uses: BTreeMap<String, BTreeSet<String>>,
}

/// A parsed file of a crate.
struct Source {
    file: String,
    /// The absolute paths of the names that the file uses.
    names: BTreeSet<ModulePath>,
    /// The re-exports of the file, by exported name.
    exports: BTreeMap<String, ModulePath>,
}

impl Crate {
    /// Reads the crate in `folder`, which is relative to the repository's root. Begins with its library and its
    /// programs.
    fn read(folder: &Path) -> Result<Self> {
        let mut uses = BTreeMap::new();
        let programs = fs::read_dir(root().join(folder).join("src/bin")).into_iter().flatten().flatten();
        let programs = programs.map(|entry| Path::new("bin").join(entry.file_name()));
        let programs = programs.flat_map(|program| [program.join("main.rs"), program]);
        for start in ["lib.rs", "main.rs"].map(PathBuf::from).into_iter().chain(programs) {
            let path = folder.join("src").join(start);
            if root().join(&path).is_file() {
                let mut sources = BTreeMap::new();
                read_module(&path, Vec::new(), &mut sources)?;
                let mut found = edges(&sources);
                add_uses_of_tests(&sources, &mut found)?;
                uses.extend(found);
            }
        }
        Ok(Self { uses })
    }

    /// The cycles: sets of files in which each uses itself through the others.
    fn cycles(&self) -> Vec<Vec<String>> {
        let reach: BTreeMap<&String, BTreeSet<&String>> =
            self.uses.keys().map(|file| (file, self.reached_from(file))).collect();
        let mut cycles = Vec::new();
        let mut seen = BTreeSet::new();
        for file in self.uses.keys() {
            let mutual = |other: &&String| {
                reach[file].contains(*other) && reach.get(*other).is_some_and(|from| from.contains(file))
            };
            let cycle: Vec<String> = self.uses.keys().filter(mutual).cloned().collect();
            if !cycle.is_empty() && seen.insert(cycle.clone()) {
                cycles.push(cycle);
            }
        }
        cycles
    }

    /// The uses between the items of each folder, where a folder, which ends with `/`, stands for all files in it.
    fn by_folders(&self) -> Self {
        let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (file, used) in self.uses.iter().flat_map(|(file, all)| all.iter().map(move |used| (file, used))) {
            let shared = file.split('/').zip(used.split('/')).take_while(|(one, other)| one == other).count();
            let item = |path: &str| path.split_inclusive('/').take(shared + 1).collect::<String>();
            uses.entry(item(file)).or_default().insert(item(used));
        }
        Self { uses }
    }

    /// The cycles that have a folder, each with examples of the files that tie it.
    fn folder_cycles(&self) -> Vec<String> {
        let folders = self.by_folders();
        let has_folders = |cycle: &Vec<String>| cycle.iter().any(|item| item.ends_with('/'));
        let example = |(item, used): (&String, &String)| {
            let mut within = self.uses.iter().filter(|(file, _)| file.starts_with(item));
            within.find_map(|(file, all)| Some(format!("{file} -> {}", all.iter().find(|one| one.starts_with(used))?)))
        };
        let describe = |cycle: Vec<String>| folders.ties(&cycle).filter_map(example).collect::<Vec<_>>().join(", ");
        folders.cycles().into_iter().filter(has_folders).map(describe).collect()
    }

    /// The uses within a cycle.
    fn ties<'a>(&'a self, cycle: &'a [String]) -> impl Iterator<Item = (&'a String, &'a String)> {
        cycle
            .iter()
            .flat_map(|file| self.uses[file].iter().filter(|used| cycle.contains(used)).map(move |used| (file, used)))
    }

    fn reached_from<'a>(&'a self, file: &'a String) -> BTreeSet<&'a String> {
        let mut reached = BTreeSet::new();
        let mut next = vec![file];
        while let Some(file) = next.pop() {
            next.extend(self.uses.get(file).into_iter().flatten().filter(|used| reached.insert(*used)));
        }
        reached
    }
}

fn read_module(path: &Path, module: ModulePath, sources: &mut BTreeMap<ModulePath, Source>) -> Result<()> {
    let text = fs::read_to_string(root().join(path)).with_context(|| format!("reading {}", path.display()))?;
    let parsed = syn::parse_file(&text).with_context(|| format!("parsing {}", path.display()))?;
    let mut reader = Reader { module: module.clone(), ..Reader::default() };
    reader.visit_file(&parsed);
    let file = path.to_string_lossy().into_owned();
    sources.insert(module.clone(), Source { file, names: reader.names, exports: reader.exports });
    for child in reader.modules {
        let path = file_of(path, &child).with_context(|| format!("{} has no file for mod {child}", path.display()))?;
        let module = module.iter().cloned().chain([child]).collect();
        read_module(&path, module, sources)?;
    }
    Ok(())
}

/// The file of a module that `parent` declares.
fn file_of(parent: &Path, child: &str) -> Option<PathBuf> {
    let owns_folder = matches!(parent.file_name()?.to_str()?, "lib.rs" | "main.rs" | "mod.rs");
    let folder = if owns_folder { parent.with_file_name("") } else { parent.with_extension("") };
    let files = [folder.join(format!("{child}.rs")), folder.join(child).join("mod.rs")];
    files.into_iter().find(|file| root().join(file).is_file())
}

fn edges(sources: &BTreeMap<ModulePath, Source>) -> BTreeMap<String, BTreeSet<String>> {
    let used = |source: &Source| {
        let files = source.names.iter().filter_map(|name| definer(sources, name, 0));
        files.filter(|file| *file != source.file).collect()
    };
    sources.values().map(|source| (source.file.clone(), used(source))).collect()
}

/// Counts a module as using those of its users that its `tests.rs` names. Tests may use what the crate's root exports.
fn add_uses_of_tests(
    sources: &BTreeMap<ModulePath, Source>,
    uses: &mut BTreeMap<String, BTreeSet<String>>,
) -> Result<()> {
    for (module, source) in sources {
        let Some(tests) = file_of(Path::new(&source.file), "tests") else { continue };
        let path = module.iter().cloned().chain(["tests".to_owned()]).collect();
        let mut reader = Reader { module: path, ..Reader::default() };
        reader.visit_file(&syn::parse_file(&fs::read_to_string(root().join(tests))?)?);
        let outside = reader.names.iter().filter(|name| !name.starts_with(module));
        let named = outside.filter(|name| name.get(..1).is_some_and(|top| sources.contains_key(top)));
        let files = named.filter_map(|name| definer(sources, name, 0));
        let users: Vec<String> = files.filter(|file| uses[file].contains(&source.file)).collect();
        uses.entry(source.file.clone()).or_default().extend(users);
    }
    Ok(())
}

/// The file that defines the item with an absolute path.
fn definer(sources: &BTreeMap<ModulePath, Source>, name: &[String], depth: usize) -> Option<String> {
    let module = (0..=name.len()).rev().find_map(|n| sources.get_key_value(name.get(..n)?))?;
    let (path, source) = module;
    let handed_on = name.get(path.len()).and_then(|item| source.exports.get(item));
    match handed_on {
        Some(target) if depth < 8 => definer(sources, target, depth + 1),
        _ => Some(source.file.clone()),
    }
}

/// Collects the names that a file uses.
#[derive(Default)]
struct Reader {
    module: ModulePath,
    modules: BTreeSet<String>,
    names: BTreeSet<ModulePath>,
    exports: BTreeMap<String, ModulePath>,
    /// Number of inline modules around the current code.
    inline: usize,
}

fn is_for_tests(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        let list = attribute.meta.require_list();
        attribute.path().is_ident("cfg") && list.is_ok_and(|list| list.tokens.to_string() == "test")
    })
}

impl Reader {
    /// The absolute path of a path that begins with `crate`, `self`, `super` or a module declared here; `None` for
    /// others.
    fn absolute(&self, path: &[String]) -> Option<ModulePath> {
        let mut base = self.module.clone();
        let mut rest = path;
        match path.first()?.as_str() {
            "crate" => {
                base.clear();
                rest = path.get(1..)?;
            }
            "self" => rest = path.get(1..)?,
            "super" => {
                let mut inline = self.inline;
                while let Some(("super", after)) = rest.split_first().map(|(first, after)| (first.as_str(), after)) {
                    rest = after;
                    if inline > 0 {
                        inline -= 1;
                    } else {
                        base.pop()?;
                    }
                }
            }
            first if self.modules.contains(first) => (),
            _ => return None,
        }
        Some(base.into_iter().chain(rest.iter().cloned()).collect())
    }

    fn name(&mut self, path: &[String]) {
        let absolute = self.absolute(path);
        self.names.extend(absolute);
    }

    fn read_use(&mut self, tree: &UseTree, before: &[String], exported: bool) {
        let with = |name: String| before.iter().cloned().chain([name]).collect::<Vec<_>>();
        let (path, name) = match tree {
            UseTree::Path(path) => return self.read_use(&path.tree, &with(path.ident.to_string()), exported),
            UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.read_use(tree, before, exported));
            }
            UseTree::Glob(_) => (before.to_vec(), None),
            UseTree::Name(name) if name.ident == "self" => (before.to_vec(), before.last().cloned()),
            UseTree::Name(name) => (with(name.ident.to_string()), Some(name.ident.to_string())),
            UseTree::Rename(rename) => (with(rename.ident.to_string()), Some(rename.rename.to_string())),
        };
        match name {
            // A re-exported name is not used.
            Some(name) if exported => {
                let absolute = self.absolute(&path);
                self.exports.extend(absolute.map(|path| (name, path)));
            }
            _ => self.name(&path),
        }
    }

    fn read_tokens(&mut self, tokens: TokenStream) {
        let mut path: Vec<String> = Vec::new();
        let mut colons = 0;
        for token in tokens {
            match token {
                TokenTree::Ident(ident) if path.is_empty() || colons == 2 => {
                    path.push(ident.to_string());
                    colons = 0;
                }
                TokenTree::Punct(punct) if punct.as_char() == ':' && !path.is_empty() => colons += 1,
                other => {
                    self.name(&std::mem::take(&mut path));
                    colons = 0;
                    match other {
                        TokenTree::Ident(ident) => path.push(ident.to_string()),
                        TokenTree::Group(group) => self.read_tokens(group.stream()),
                        _ => (),
                    }
                }
            }
        }
        self.name(&path);
    }
}

impl<'ast> Visit<'ast> for Reader {
    fn visit_file(&mut self, file: &'ast syn::File) {
        // Read declared modules first, because paths may use them before their declaration.
        for item in &file.items {
            if let Item::Mod(module) = item
                && module.content.is_none()
                && !is_for_tests(&module.attrs)
                // Such a file belongs to another crate.
                && !module.attrs.iter().any(|attribute| attribute.path().is_ident("path"))
            {
                self.modules.insert(module.ident.to_string());
            }
        }
        visit::visit_file(self, file);
    }

    fn visit_item_mod(&mut self, module: &'ast ItemMod) {
        if module.content.is_some() && !is_for_tests(&module.attrs) {
            self.inline += 1;
            visit::visit_item_mod(self, module);
            self.inline -= 1;
        }
    }

    fn visit_item_use(&mut self, item: &'ast ItemUse) {
        if !is_for_tests(&item.attrs) {
            self.read_use(&item.tree, &[], !matches!(item.vis, Visibility::Inherited));
        }
    }

    fn visit_item_fn(&mut self, function: &'ast syn::ItemFn) {
        if !is_for_tests(&function.attrs) {
            visit::visit_item_fn(self, function);
        }
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        let segments: Vec<String> = path.segments.iter().map(|segment| segment.ident.to_string()).collect();
        if segments.len() > 1 {
            self.name(&segments);
        }
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, called: &'ast syn::Macro) {
        self.read_tokens(called.tokens.clone());
        visit::visit_macro(self, called);
    }
}

#[test]
fn files_and_folders_do_not_use_each_other_in_cycles() -> Result<()> {
    let mut files = Vec::new();
    let mut folders = Vec::new();
    for package in packages()? {
        let found = Crate::read(package.folder.strip_prefix(root())?)?;
        for cycle in found.cycles() {
            files.push(
                found.ties(&cycle).map(|(file, used)| format!("{file} -> {used}")).collect::<Vec<_>>().join(", "),
            );
        }
        folders.extend(found.folder_cycles());
    }
    ensure_none("files that use each other in a cycle", &files)?;
    ensure_none("folders that use each other in a cycle; move what they share into one below both", &folders)
}

/// The files of its own folder that a line of TypeScript or Python imports, without their extensions. Types count too.
fn siblings(line: &str) -> Vec<&str> {
    match line.trim_start().strip_prefix("from .").and_then(|rest| rest.split_once(" import ")) {
        Some(("", names)) => names.split(',').filter_map(|name| name.split_whitespace().next()).collect(),
        Some((file, _)) => vec![file],
        None => line.split("\"./").skip(1).filter_map(|rest| Some(rest.split_once(".js\"")?.0)).collect(),
    }
}

#[test]
fn the_files_of_the_clients_do_not_import_each_other_in_cycles() -> Result<()> {
    let forms =
        ["    from ._a import A", "from . import _b as b, _c", "import type { D } from \"./d.js\";", "import e"];
    assert_eq!(forms.map(siblings).concat(), ["_a", "_b", "_c", "d"]);
    for folder in ["clients/typescript/src", "clients/python/telegraft_client"] {
        let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for entry in fs::read_dir(root().join(folder))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "ts" || extension == "py") {
                let name = path.file_stem().unwrap_or_default().to_string_lossy();
                let text = fs::read_to_string(&path)?;
                uses.insert(name.into_owned(), text.lines().flat_map(siblings).map(str::to_owned).collect());
            }
        }
        assert!(uses.values().flatten().any(|used| uses.contains_key(used)), "no import was found in {folder}");
        let cycles: Vec<String> = Crate { uses }.cycles().iter().map(|cycle| cycle.join(", ")).collect();
        ensure_none(&format!("files of {folder} that import each other in a cycle"), &cycles)?;
    }
    Ok(())
}

#[test]
fn uses_are_read_through_every_form() -> Result<()> {
    let text = "mod child; pub use child::Handed; use crate::{a::{self, B}, c}; use super::d::*; \
                fn f() -> crate::e::F { let _ = child::g(); println!(\"{}\", crate::h::I); } \
                mod inner { use super::j::K; } \
                #[cfg(test)] mod tests { use crate::never::L; }";
    let mut reader = Reader { module: vec!["here".to_owned()], ..Reader::default() };
    reader.visit_file(&syn::parse_file(text)?);
    let names: Vec<String> = reader.names.iter().map(|name| name.join("::")).collect();
    assert_eq!(names, ["a", "a::B", "c", "d", "e::F", "h::I", "here::child::g", "here::j::K"]);
    assert_eq!(reader.exports["Handed"].join("::"), "here::child::Handed");
    Ok(())
}

#[test]
fn a_cycle_is_found() {
    let uses = |edges: &[(&str, &str)]| {
        let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (from, to) in edges {
            uses.entry((*from).to_owned()).or_default().insert((*to).to_owned());
            uses.entry((*to).to_owned()).or_default();
        }
        Crate { uses }
    };
    assert!(uses(&[("x/a", "x/b"), ("x/b", "x/c"), ("x/a", "x/c")]).cycles().is_empty());
    let cycles = uses(&[("x/a", "x/b"), ("x/b", "x/c"), ("x/c", "x/b")]).cycles();
    assert_eq!(cycles, [["x/b", "x/c"]]);

    let mutual = uses(&[("x/a/1", "x/b/deep/1"), ("x/b/2", "x/a/2")]);
    assert!(mutual.cycles().is_empty());
    assert_eq!(mutual.folder_cycles(), ["x/a/1 -> x/b/deep/1, x/b/2 -> x/a/2"]);
    assert_eq!(uses(&[("x/a/1", "x/b/1"), ("x/b/2", "x/file"), ("x/file", "x/a/2")]).folder_cycles().len(), 1);
    assert!(uses(&[("x/a/1", "x/b/1"), ("x/a/2", "x/b/2"), ("x/b/1", "x/file")]).folder_cycles().is_empty());
}
