//! A restore of many machines that does not finish: `status` fails, and no empty machine takes a missing name.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use telegraft_proto::v1::{ListAwaitedItems, RestoreIntent};
use telegraft_tests::{
    cluster::Cluster,
    command::{Ran, at},
    polling::{PATIENCE, until},
};

use super::site::Site;

const TEMPLATE: &str = "telegraft template set 'bank-*' --module teller.wasm --create-on-write --quota 10";
const RELEASE: &str = "telegraft machine calls release --machine '*' --yes";
/// What every refusal of the missing machine says.
const AWAITED: &str = "the machine bank-b is still to be restored";

fn deposit(machine: &str, amount: u32) -> String {
    format!(r#"telegraft call teller.v1.Teller/Deposit '{{"amount":{amount}}}' --machine {machine}"#)
}

/// Loses a cluster in which `bank-b` has 100, and begins its restore. A damaged backup stands for any interruption: it
/// keeps `bank-b` out, until the files in the folder `whole` are put back.
async fn half_restored_cluster(site: &Site) -> Result<Cluster> {
    let lost = site.first_host(1, true).await?;
    let setup = format!(
        "telegraft cluster init; telegraft grant set --from-machine 'bank-*' --role write --machine 'bank-*'
        {TEMPLATE}; {}; {}; telegraft token create last --role read",
        deposit("bank-a", 1),
        deposit("bank-b", 100)
    );
    site.sh(&lost, &setup).await?;
    site.until_saved(&lost, 1).await?;
    lost.passed()?;
    fs::rename(site.file("backups"), site.file("archives"))?;
    fs::create_dir(site.file("backups"))?;

    let cluster = site.first_host(1, true).await?;
    let damage = "cp -r archives/bank-b whole; for file in archives/bank-b/*.tar; do
        telegraft backup $file --from $file; printf x | dd of=$file bs=1 seek=9000 conv=notrunc; done";
    site.sh(&cluster, damage).await?;
    let begun = site.try_sh(&cluster, "telegraft cluster init --from archives").await?;
    ensure!(begun.code == 1 && begun.stderr.contains("still awaits 1 machine: bank-b"), "{begun:?}");
    Ok(cluster)
}

/// Waits until `status` fails and says `text`. Returns the command that continues the restore.
async fn until_incomplete(site: &Site, cluster: &Cluster, text: &str) -> Result<String> {
    until("the unfinished restore in the status", PATIENCE, async || {
        let status = site.try_sh(cluster, "telegraft status").await?;
        ensure!(status.code == 1 && status.stdout.contains(text), "{status:?}");
        let command = status.stdout.split("continue it with `").nth(1).and_then(|rest| rest.split('`').next());
        Ok(command.with_context(|| format!("{status:?}"))?.to_owned())
    })
    .await
}

async fn until_healthy(site: &Site, cluster: &Cluster) -> Result<()> {
    until("a healthy cluster", PATIENCE, async || site.sh(cluster, "telegraft status").await.map(drop)).await
}

async fn until_balance(site: &Site, cluster: &Cluster, machine: &str, balance: i64) -> Result<()> {
    let select = format!("telegraft sql --machine {machine} 'SELECT balance FROM totals'");
    until("the balance", PATIENCE, async || {
        let selected = site.json(cluster, &select).await?;
        ensure!(selected["rows"][0]["balance"] == balance, "{selected}");
        Ok(())
    })
    .await
}

fn is_refused(ran: &Ran, text: &str) -> bool {
    ran.code == 1 && format!("{}{}", ran.stdout, ran.stderr).contains(text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_name_stays_free_and_the_status_fails_until_the_restore_is_continued() -> Result<()> {
    const MISSING: &str = "create the machine bank-b, and to restore the cluster's records";
    let site = Site::new().await?;
    let mut cluster = half_restored_cluster(&site).await?;
    until_incomplete(&site, &cluster, MISSING).await?;
    site.sh(&cluster, &format!("{RELEASE}; {TEMPLATE}; {}", deposit("bank-new", 1))).await?;
    cluster.kill(1)?;
    cluster.host_mut(1)?.start()?;
    let to_continue = until_incomplete(&site, &cluster, MISSING).await?;

    let first_write =
        site.try_sh(&cluster, &deposit("bank-b", 1).replacen("telegraft", "\"$0\" --timeout 5s", 1)).await?;
    ensure!(is_refused(&first_write, AWAITED) && first_write.stderr.contains("RESTORING"), "{first_write:?}");
    fs::create_dir(site.file("bank"))?;
    fs::write(site.file("bank/telegraft.toml"), "name = 'bank'\nmachines.bank-b.module = 'teller.wasm'\n")?;
    for line in [
        "telegraft machine create bank-b",
        "telegraft machine create bank-b --from bank-a",
        "telegraft machine rename bank-new bank-b",
        "cp teller.wasm bank; telegraft deploy bank",
    ] {
        let ran = site.try_sh(&cluster, line).await?;
        ensure!(is_refused(&ran, AWAITED), "{line}: {ran:?}");
    }
    let transfer = r#"telegraft call teller.v1.Teller/Transfer '{"to":"bank-b","amount":7}' --machine bank-a"#;
    site.sh(&cluster, transfer).await?;
    until("the module's call to wait", PATIENCE, async || {
        let calls = site.json(&cluster, "telegraft machine calls --machine bank-a").await?;
        ensure!(calls.to_string().contains(AWAITED), "{calls}");
        Ok(())
    })
    .await?;

    site.sh(&cluster, &format!("cp whole/*.tar archives/bank-b; {to_continue}; {RELEASE}")).await?;
    until_balance(&site, &cluster, "bank-b", 107).await?;
    until_healthy(&site, &cluster).await?;
    // A repetition finds nothing to do, and leaves nothing to await.
    site.sh(&cluster, &format!("{to_continue}; telegraft status")).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_abandons_a_restore_whose_backup_is_gone() -> Result<()> {
    let site = Site::new().await?;
    let cluster = half_restored_cluster(&site).await?;
    site.sh(&cluster, &format!("rm -r archives; {TEMPLATE}")).await?;
    let token = site.json(&cluster, "telegraft token create tenant --role 'admin@shop/*'").await?["token"].take();
    for arguments in ["", "bank-b", "'b*'"] {
        let line = format!("export TELEGRAFT_TOKEN={token}; telegraft cluster abandon-restore {arguments}");
        let ran = site.script(&cluster, &line).await?;
        ensure!(is_refused(&ran, "PERMISSION_DENIED"), "{ran:?}");
    }
    let malformed = site.try_sh(&cluster, "telegraft cluster abandon-restore 'B*'").await?;
    ensure!(is_refused(&malformed, "names no machines"), "{malformed:?}");

    fs::write(site.file("nightly.tar"), "complete")?;
    for selector in ["", "--machine 'bank-*'"] {
        let backup = site.try_sh(&cluster, &format!("telegraft backup nightly.tar {selector}")).await?;
        ensure!(is_refused(&backup, "would lack 1 machine: bank-b"), "{backup:?}");
    }
    ensure!(fs::read(site.file("nightly.tar"))? == b"complete");

    let abandoned = site.json(&cluster, "telegraft cluster abandon-restore bank-b").await?;
    ensure!(abandoned == json!({ "machines": ["bank-b"], "records": false }), "{abandoned}");
    until_incomplete(&site, &cluster, "it has yet to restore the cluster's records").await?;
    site.sh(&cluster, &deposit("bank-b", 3)).await?;
    until_balance(&site, &cluster, "bank-b", 3).await?;
    let abandoned = site.json(&cluster, "telegraft cluster abandon-restore").await?;
    ensure!(abandoned == json!({ "machines": [], "records": true }), "{abandoned}");
    until_healthy(&site, &cluster).await?;
    let audit = site.sh(&cluster, "telegraft audit").await?;
    ensure!(audit.matches("restore.begin").count() == 1 && audit.matches("restore.abandon").count() == 2, "{audit}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_is_still_to_be_replaced_is_not_taken_for_a_restored_one() -> Result<()> {
    let site = Site::new().await?;
    let cluster = site.first_host(1, true).await?;
    // The restore of `bank-b` fails, because its interim name is taken.
    let setup = format!(
        "telegraft cluster init; {TEMPLATE}; {}; {}; telegraft backup --machine 'bank-*' banks.tar; {}
        telegraft machine create bank-b.restored",
        deposit("bank-a", 1),
        deposit("bank-b", 100),
        deposit("bank-b", 5)
    );
    site.sh(&cluster, &setup).await?;
    let begun = site.try_sh(&cluster, "telegraft restore banks.tar --all --replace --yes").await?;
    ensure!(is_refused(&begun, "still awaits 1 machine: bank-b"), "{begun:?}");
    let to_continue = until_incomplete(&site, &cluster, "it has yet to replace the machine bank-b.").await?;
    ensure!(to_continue.contains("--replace --continue"), "{to_continue}");
    let keeping = site.try_sh(&cluster, "telegraft restore banks.tar --all").await?;
    ensure!(is_refused(&keeping, "bank-b exists, but was not restored"), "{keeping:?}");

    site.sh(&cluster, &format!("{}; telegraft machine drop bank-b.restored --yes", deposit("bank-a", 1))).await?;
    let repeated = site.try_sh(&cluster, "telegraft restore banks.tar --all --replace --yes").await?;
    ensure!(is_refused(&repeated, "1 machine that it no longer awaits: bank-a"), "{repeated:?}");
    site.sh(&cluster, &format!("{to_continue} --yes")).await?;
    until_balance(&site, &cluster, "bank-a", 2).await?;
    until_balance(&site, &cluster, "bank-b", 100).await?;
    until_healthy(&site, &cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_restores_with_ten_thousand_long_names_outlast_the_loss_of_any_host() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let names: Vec<String> = (0..10_000).map(|number| format!("{number:0128}")).collect();
    for (command, names) in [("the first", &names[..]), ("the second", &names[9_000..])] {
        let intent = RestoreIntent { command: command.to_owned(), names: names.to_vec(), ..RestoreIntent::default() };
        until("the restore's record", PATIENCE, async || {
            Ok(cluster.client(1)?.machines().begin_restore(intent.clone()).await?)
        })
        .await?;
    }
    for lost in cluster.ids() {
        cluster.kill(lost)?;
        let host = cluster.client(lost % 3 + 1)?;
        until("both restores in the status", PATIENCE, async || {
            let status = at(host, &["status"]).await?.stdout;
            ensure!(status.contains("create 9000 machines") && status.contains("create 1000 machines"), "{status}");
            ensure!(host.machines().list_awaited(ListAwaitedItems {}).await?.into_inner().names == names);
            Ok(())
        })
        .await?;
        cluster.start_host(lost).await?;
    }
    let host = cluster.client(1)?;
    until("a healthy cluster", PATIENCE, async || {
        at(host, &["cluster", "abandon-restore", "--json"]).await?.json()?;
        let status = at(host, &["status"]).await?;
        ensure!(status.code == 0, "{status:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoning_names_the_machine_that_a_killed_restore_has_left() -> Result<()> {
    let site = Site::new().await?;
    let cluster = half_restored_cluster(&site).await?;
    let said = site.sh(&cluster, "telegraft machine create bank-b.restored; telegraft cluster abandon-restore").await?;
    ensure!(said.contains("the restore has left bank-b.restored"), "{said}");
    cluster.passed()
}
