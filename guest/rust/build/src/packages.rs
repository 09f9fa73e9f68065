//! The Rust code of each protobuf package, in a file that the module includes by the package's name.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt::Write as _,
};

use prost_build::{Config, Module};
use prost_types::{DescriptorProto, FileDescriptorSet};

/// Name of the module with all packages, in the code of a package that uses others.
const ALL_PACKAGES_MODULE: &str = "protobuf_packages";

/// Generates a `BTreeMap` for every `map`. The order of a `HashMap` depends on how many the instance has created
/// before, and it would be the order of a reply's bytes.
pub(crate) fn use_btree_maps(config: &mut Config, files: &FileDescriptorSet) {
    config.btree_map(["."]);
    // For a message with a `BTreeMap`, prost's own `Debug` names the crate `prost`, on which a module does not depend.
    let mut paths = Vec::new();
    for file in &files.file {
        for message in file.message_type.iter().filter(|message| has_map(message)) {
            let package = if file.package().is_empty() { String::new() } else { format!(".{}", file.package()) };
            let path = format!("{package}.{}", message.name());
            config.type_attribute(&path, "#[derive(Debug)]");
            paths.push(path);
        }
    }
    // Each call replaces the list.
    config.skip_debug(paths);
}

fn has_map(message: &DescriptorProto) -> bool {
    let is_entry = |nested: &DescriptorProto| nested.options.as_ref().is_some_and(|options| options.map_entry());
    message.nested_type.iter().any(|nested| is_entry(nested) || has_map(nested))
}

/// Generates the code of each package, in a file with the package's name.
pub(crate) fn generate(config: &mut Config, files: FileDescriptorSet) -> std::io::Result<BTreeMap<String, String>> {
    let named = files.file.iter().map(|file| file.package().to_owned()).filter(|name| !name.is_empty());
    let names: BTreeSet<String> = named.collect();
    let module = |package: &str| Module::from_protobuf_package_name(package);
    let code = config.generate(files.file.into_iter().map(|file| (module(file.package()), file)).collect())?;
    let file = |package: String| {
        let module = module(&package);
        let own = code.get(&module)?;
        let text = if code.len() == 1 { own.clone() } else { code_with_other_packages(&module, &code) };
        Some((package, text))
    };
    Ok(names.into_iter().filter_map(file).collect())
}

/// The code of one of several packages. They refer to each other by their places in a tree of modules, so the file has
/// the whole tree, and the package's own names at its top.
fn code_with_other_packages(package: &Module, code: &HashMap<Module, String>) -> String {
    let mut root = ModuleTree::default();
    for (module, text) in code {
        module.parts().fold(&mut root, |at, part| at.children.entry(part).or_default()).code = text;
    }
    let mut text = format!("#[allow(dead_code, unused_imports, clippy::all)]\npub mod {ALL_PACKAGES_MODULE} {{\n");
    root.write(&mut text);
    text.push_str("}\n#[allow(unused_imports)]\npub use self::");
    let path: Vec<&str> = [ALL_PACKAGES_MODULE].into_iter().chain(package.parts()).collect();
    // Writing into a string cannot fail.
    let _ = writeln!(text, "{{{ALL_PACKAGES_MODULE}::*, {}::*}};", path.join("::"));
    text
}

/// A Rust module with those inside it.
#[derive(Default)]
struct ModuleTree<'a> {
    code: &'a str,
    children: BTreeMap<&'a str, ModuleTree<'a>>,
}

impl ModuleTree<'_> {
    fn write(&self, text: &mut String) {
        text.push_str(self.code);
        for (name, child) in &self.children {
            let _ = writeln!(text, "pub mod {name} {{");
            child.write(text);
            text.push_str("}\n");
        }
    }
}
