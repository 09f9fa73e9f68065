//! Services that the build derives: of two modules that call each other, one of which had a written service.

use std::{fs, path::Path};

use anyhow::{Result, anyhow, ensure};
use serde_json::json;

use crate::rig::{Rig, build};

/// Builds one of them within a project whose packages are installed, and removes both.
pub fn check_derived(project: &Path) -> Result<()> {
    let both = tempfile::Builder::new().prefix("derived").tempdir_in(project)?;
    for (name, other, source) in
        [("desk", "tally", include_str!("derived/desk.ts")), ("tally", "desk", include_str!("derived/tally.ts"))]
    {
        let folder = both.path().join(name);
        let manifest = format!(
            "name = '{name}'\nversion = '0.1.0'\nlanguage = 'typescript'\nsql = 'checked'\ncalls = ['../{other}']"
        );
        fs::create_dir_all(folder.join("proto"))?;
        fs::write(folder.join("telegraft.toml"), manifest)?;
        fs::write(folder.join("module.ts"), source)?;
    }
    let desk = both.path().join("desk");
    let mut said = String::new();
    fs::write(desk.join("proto/desk.proto"), include_str!("derived/desk.proto"))?;
    let built = build(&desk, &mut |line| said.push_str(line)).map_err(|error| anyhow!("{error:?}"))?;
    ensure!(said.contains("the written service has Purge"), "{said}");
    let proto = fs::read_to_string(desk.join(".telegraft/service.proto"))?;
    for part in [
        "package help.v2;",
        "// Opens a ticket.",
        "rpc Open(NewTicket) returns (Issue);",
        "uint32 id = 7;",
        "due_ms = 10;",
    ] {
        ensure!(proto.contains(part), "{part}: {proto}");
    }

    let mut rig = Rig::new(&fs::read(built.file)?)?;
    let ticket = json!({ "id": 1, "title": "a", "state": "OPEN", "dueMs": "5" });
    for (method, request, reply) in
        [("Open", r#"{"title": "a", "dueMs": 5}"#, &ticket), ("Inbox", "{}", &json!({ "tickets": [&ticket] }))]
    {
        let called = rig.call(method, request)?;
        ensure!(called.answer.as_ref().ok() == Some(reply), "{called:?}");
    }
    for (method, request, why) in [("Open", r#"{"dueMs": 13}"#, "unlucky"), ("Close", "{}", "is internal")] {
        let called = rig.call(method, request)?;
        ensure!(called.answer.as_ref().is_err_and(|refusal| refusal.message().contains(why)), "{called:?}");
    }
    Ok(())
}
