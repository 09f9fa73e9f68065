//! A module serves the services of several `.proto` files, also if two packages have the same names. The builds need
//! npm or pip.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, anyhow, ensure};
use prost_reflect::{DescriptorPool, DynamicMessage};
use telegraft_author::{Language, Manifest, NewProject, client, new, read_by, service::file_descriptor_set};
use telegraft_ports::chain;

use crate::rig::{Rig, component, edit};

/// Each file's name in imports, its package, and the rest of it. `v2/orders` imports a file that is also listed.
const FILES: [(&str, &str, &str); 5] = [
    ("shop/common", "shop", "message Text { string text = 1; }"),
    ("shop/mail", "shop", "service Mail { rpc Send(Text) returns (Text); }"),
    ("shop/v1/orders", "shop.v1", "service Orders { rpc Place(Text) returns (Text); }"),
    ("shop/v1/stock", "shop.v1", "import 'shop/mail.proto'; service Stock { rpc Restock(Text) returns (Text); }"),
    ("shop/v2/orders", "shop.v2", "import 'shop/v1/stock.proto'; service Orders { rpc Place(Text) returns (Text); }"),
];

const LIST: &str = r#"["api/shop/v1/orders.proto", "api/shop/v2/orders.proto", "api/shop/v1/stock.proto"]"#;

const TYPESCRIPT: &str = r#"import { Module } from "./.telegraft/index.js";

export default new Module({
  migrations: [],
  commands: {
    "shop.v1.Orders/Place": () => ({ text: "first" }),
    "shop.v2.Orders/Place": () => ({ text: "second" }),
    restock: () => ({ text: "restocked" }),
  },
});
"#;

const PYTHON: &str = r#"from telegraft import Module

module = Module(migrations=[])
module.command(method="shop.v1.Orders/Place")(lambda *_: {"text": "first"})
module.command(method="shop.v2.Orders/Place")(lambda *_: {"text": "second"})


@module.command
def restock(store, context, request):
    return {"text": "restocked"}
"#;

/// A new project whose manifest lists the files with the module's services.
fn shop(language: Language, folder: &Path) -> Result<NewProject> {
    let project = new("shop", language, folder)?;
    for (name, package, rest) in FILES {
        let file = folder.join(format!("api/{name}.proto"));
        let import = if name == "shop/common" { "" } else { "import 'shop/common.proto';" };
        fs::create_dir_all(file.parent().context("no folder")?)?;
        fs::write(file, format!("syntax = 'proto3'; package {package}; {import} {rest}"))?;
    }
    edit(&project, "telegraft.toml", r#""proto/poll.proto""#, &format!("{LIST}\nproto_root = \"api\""))?;
    Ok(project)
}

fn services_in(descriptors: &[u8]) -> Result<Vec<String>> {
    let pool = DescriptorPool::decode(descriptors)?;
    let mut names: Vec<String> = pool.services().map(|service| service.full_name().to_owned()).collect();
    names.sort();
    Ok(names)
}

#[test]
fn the_listed_files_give_a_module_its_services_and_its_clients() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let project = shop(Language::Typescript, &folder.path().join("shop"))?.folder;
    let descriptors = file_descriptor_set(&project, &Manifest::load(&project)?)?;
    assert_eq!(services_in(&descriptors)?, ["shop.v1.Orders", "shop.v1.Stock", "shop.v2.Orders"]);
    let stubs = client::stubs(&descriptors, client::Language::Rust, &project)?.remove(0).1;
    ensure!(stubs.matches("pub struct OrdersClient").count() == 2 && stubs.contains("StockClient"), "{stubs}");
    // `dev` watches these, and so the imported files too.
    ensure!(read_by(&project).contains(&project.join("api").canonicalize()?));

    // A module that calls it gets the messages of all its files, and none of its services.
    let caller = new("caller", Language::Python, &folder.path().join("caller"))?.folder;
    let calling = Manifest { calls: vec!["../shop".into()], ..Manifest::load(&caller)? };
    let descriptors = file_descriptor_set(&caller, &calling)?;
    assert_eq!(services_in(&descriptors)?, ["poll.v1.Polls"]);
    let pool = DescriptorPool::decode(descriptors.as_slice())?;
    ensure!(FILES.iter().all(|(name, ..)| pool.get_file_by_name(&format!("{name}.proto")).is_some()));
    Ok(())
}

#[test]
fn the_listed_files_are_refused_with_advice_if_one_is_wrong() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let project = shop(Language::Python, &folder.path().join("shop"))?.folder;
    fs::copy(project.join("api/shop/v1/orders.proto"), project.join("api/copy.proto"))?;
    for (added, parts) in [
        ("api/shop/v1", ["api/shop/v1", "it is a folder"]),
        ("api/shop/*.proto", ["*.proto", "or to a list of such files"]),
        ("proto/poll.proto", ["poll.proto", "set `proto_root`"]),
        ("api/copy.proto", ["shop.v1.Orders", "already defined"]),
    ] {
        let mut manifest = Manifest::load(&project)?;
        manifest.proto.push(added.into());
        let refusal = chain(&file_descriptor_set(&project, &manifest).err().context(added)?);
        ensure!(parts.iter().all(|part| refusal.contains(part)), "{refusal}");
    }
    Ok(())
}

/// Each method gets its own function, and a name that fits two methods is refused.
fn check_module(project: &NewProject, main: &str, source: &str) -> Result<()> {
    fs::write(project.folder.join(main), source)?;
    let mut rig = Rig::new(&component(project)?)?;
    let reply_type = rig.pool.get_message_by_name("shop.Text").context("no Text")?;
    for (path, text) in
        [("shop.v1.Orders/Place", "first"), ("shop.v2.Orders/Place", "second"), ("shop.v1.Stock/Restock", "restocked")]
    {
        let reply = rig.ask_by_path(path.to_owned(), false, Vec::new())?.map_err(|error| anyhow!("{error:?}"))?;
        assert_eq!(serde_json::to_value(DynamicMessage::decode(reply_type.clone(), reply)?)?["text"], text);
    }
    edit(project, main, "shop.v1.Orders/Place", "Orders/Place")?;
    let refusal = chain(&*component(project).err().context("the build has succeeded")?);
    ensure!(refusal.contains("shop.v1.Orders and shop.v2.Orders both have Place"), "{refusal}");
    Ok(())
}

#[test]
fn a_module_in_typescript_serves_several_files() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let project = shop(Language::Typescript, &folder.path().join("shop"))?;
    fs::remove_file(project.folder.join("module.test.ts"))?;
    check_module(&project, "module.ts", TYPESCRIPT)
}

/// The project also pins the tool of release 0.6.0, whose bindings the library does not import.
#[test]
fn a_module_in_python_serves_several_files_whatever_tool_its_project_pins() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let project = shop(Language::Python, &folder.path().join("shop"))?;
    fs::write(project.folder.join("requirements-build.txt"), "componentize-py==0.25.1\n")?;
    check_module(&project, "module.py", PYTHON)
}
