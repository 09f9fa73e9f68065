//! Repairs of single machines, each of which an episode creates for itself: of a lost majority, of rows, and of a
//! module whose migration fails.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_proto::kv::{PutReply, PutRequest};

use super::{
    clients::{PUT, connect, versions},
    episode::Episode,
    hosts::ADMIN_TOKEN,
    operator::{Operator, objects},
};
use crate::plan::Feature;

const FRAIL: &str = "frail";
const LEGACY: &str = "legacy";
/// An old chat module, a new one, and a new one whose third migration fails.
const CHATS: [&str; 3] = ["chat-old.wasm", "chat.wasm", "chat-broken.wasm"];
/// A part of that migration, and what the broken module has in its place.
const BREAK: (&[u8], &[u8]) = (b"CREATE TABLE details (", b"CREATE TABLE users   (");

/// Lets a machine lose its majority. Then recovers it from the replica that is left, or replaces or drops it with
/// `--force`.
pub async fn lose_majority(episode: &Episode<'_>, operator: &Operator, recovers: bool) -> Result<()> {
    let Episode { stage, hosts, .. } = episode;
    // The cluster must keep its own majority.
    let replicas = if hosts.members().len() < 5 { 1 } else { 3 };
    operator.run(&format!("machine create {FRAIL} --module kv.wasm --replicas {replicas}")).await?;
    let client = connect(stage, &hosts.members(), ADMIN_TOKEN)?.machine(FRAIL);
    let write = async |key: &str| {
        let request = PutRequest { key: key.to_owned(), ..PutRequest::default() };
        stage.until("a machine takes no write", async || Ok(client.write::<PutReply>(PUT, &request).await?)).await
    };
    write("before").await?;
    operator.insist(&format!("backup frail.tar --machine {FRAIL}")).await?;
    // All replicas get the write.
    stage.pause(500..501).await;
    let listed = operator.machines().await?.into_iter().find(|one| one["name"] == FRAIL).context("it is not listed")?;
    let votes = |id: &u64| objects(&listed["voters"]).any(|voter| voter == id);
    let mut lost: Vec<u8> =
        operator.ids().await?.into_iter().filter(|(_, id)| votes(id)).map(|(host, _)| host).collect();
    lost.sort_by_key(|host| *host == episode.cast.terminal);
    lost.truncate(replicas / 2 + 1);
    lost.iter().try_for_each(|host| hosts.kill(*host))?;
    hosts.members.borrow_mut().retain(|host| !lost.contains(host));

    let recovers = recovers && replicas > 1;
    let drop = format!("machine drop {FRAIL} --force --yes");
    let is_kept = recovers || stage.one_in(2);
    if is_kept {
        let line = if recovers {
            format!("machine recover {FRAIL} --yes")
        } else {
            format!("restore frail.tar --into {FRAIL} --replace --force --yes")
        };
        operator.replace(episode, FRAIL, &line).await?;
        write("after").await?;
    } else {
        let _ = episode.during_fault(operator.run(&drop)).await?;
        operator.until_gone(FRAIL, &drop).await?;
    }
    stage.occurs(if recovers { Feature::RecoveredMachine } else { Feature::Forced });
    episode.check_conditions().await?;
    hosts.members.borrow_mut().extend(lost);
    episode.faults.end()?;
    operator.until_healthy().await?;
    if is_kept {
        let keys = stage.until("a repaired machine cannot be read", async || versions(&client, "").await).await?;
        ensure!(keys.keys().eq(["after", "before"]), "a repaired machine has lost writes: {keys:?}");
        operator.until_gone(FRAIL, &format!("machine drop {FRAIL} --yes")).await?;
    }
    Ok(())
}

/// Counts a row of `main` up with `sql --write`, which must be applied at most once.
pub async fn write_sql(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let stage = episode.stage;
    let key = format!("{:012}", 100_000_000_000 + episode.stage.now().as_millis());
    let statement = format!(
        "INSERT INTO pairs VALUES (CAST({key} AS BLOB), 1, x'00') ON CONFLICT DO UPDATE SET version = version + 1"
    );
    let is_done = episode
        .during_fault(operator.at(episode.cast.terminal, &format!("sql --write \"{statement}\"")))
        .await?
        .is_ok();
    let client = connect(stage, &episode.hosts.members(), ADMIN_TOKEN)?;
    let times: u64 = stage.until("main cannot be read", async || versions(&client, &key).await).await?.values().sum();
    ensure!(times == 1 || (times == 0 && !is_done), "a statement was applied {times} times; acknowledged: {is_done}");
    if is_done {
        stage.occurs(Feature::WroteSql);
    }
    Ok(())
}

/// Creates a machine with the old chat module, and the files of the others.
pub async fn create_legacy(operator: &Operator) -> Result<()> {
    let mut broken = telegraft_modules::CHAT.to_vec();
    let at = broken.windows(BREAK.0.len()).position(|part| part == BREAK.0).context("the chat has other migrations")?;
    broken[at..at + BREAK.0.len()].copy_from_slice(BREAK.1);
    for (file, module) in CHATS.into_iter().zip([telegraft_modules::CHAT_0_1, telegraft_modules::CHAT, &broken]) {
        fs::write(file, module)?;
    }
    operator.run(&format!("machine create {LEGACY} --module {}", CHATS[0])).await?;
    for file in &CHATS[1..] {
        operator.run(&format!("module upload {file} --machine {LEGACY}")).await?;
    }
    Ok(())
}

/// Activates a module whose migration fails halfway, which must leave nothing behind, and then one whose migration
/// works.
pub async fn migrate(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    create_legacy(operator).await?;
    let tables = async || -> Result<Value> {
        let mut schema =
            operator.insist(&format!("sql --schema --machine {LEGACY} --consistency linearizable")).await?;
        schema["index"].take();
        Ok(schema)
    };
    let activate = |file: &str| format!("module activate {file} --machine {LEGACY}");
    let before = tables().await?;
    let broken = episode.during_fault(operator.attempt(episode.cast.terminal, &activate(CHATS[2]))).await??;
    ensure!(!broken.is_done, "a module whose migration fails was activated");
    if broken.errors.contains("already exists") {
        episode.stage.occurs(Feature::RefusedMigration);
    }
    let after = tables().await?;
    ensure!(after == before, "a migration that was refused has changed the tables {before} to {after}");
    operator.insist(&activate(CHATS[1])).await?;
    ensure!(tables().await? != before, "a migration has changed nothing: {before}");
    operator.until_healthy().await?;
    operator.until_gone(LEGACY, &format!("machine drop {LEGACY} --yes")).await
}
