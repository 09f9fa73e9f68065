//! A copy disturbs nobody, a restore is one moment, and it takes nothing back. The simulator of whole hosts checks the
//! same under faults.

use std::{
    collections::BTreeSet,
    fs,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_tests::{
    cluster::Cluster,
    polling::{PATIENCE, until},
};

use super::site::{Site, emit};

const BANKS: &str =
    "telegraft cluster init; telegraft grant set --from-machine 'bank/*' --role write --machine 'bank/*'
    for name in a b c; do telegraft machine create bank/$name --module teller.wasm; done";

fn charge(site: &Site, machine: &str) -> String {
    format!(
        r#"telegraft call teller.v1.Teller/Request '{{"url":"{}/charge/{machine}"}}' --machine {machine}"#,
        site.url
    )
}

fn transfer(from: &str, to: &str, count: u32) -> String {
    let request = json!({ "to": format!("bank/{to}"), "amount": 7, "repeats": count - 1 });
    format!("telegraft call teller.v1.Teller/Transfer '{request}' --machine bank/{from}")
}

/// Waits until all transfers have ended, and returns the sum of the balances.
async fn money(site: &Site, cluster: &Cluster) -> Result<i64> {
    let select = "telegraft sql --machine 'bank/*' --consistency linearizable 'SELECT balance, (SELECT count(*) FROM awaited) AS n FROM totals'";
    until("the results", PATIENCE, async || {
        let first = site.json(cluster, select).await?["rows"].take();
        let rows = site.json(cluster, select).await?["rows"].take();
        let all = rows.as_array().context("no rows")?;
        ensure!(first == rows && all.iter().all(|row| row["n"] == 0), "{rows}");
        Ok(all.iter().filter_map(|row| row["balance"].as_i64()).sum())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_send_nothing_until_their_release_and_then_repeat_nothing() -> Result<()> {
    let site = Site::new().await?;
    let original = site.first_host(1, true).await?;
    let url = &site.url;
    let sell = |topic, machine| format!("{} --machine {machine}", emit(topic));
    let setup = format!(
                "telegraft cluster init; telegraft module activate beacon.wasm
        telegraft destination allow {url} --machine 'shop/*'; telegraft machine create shop/quiet --module teller.wasm
        telegraft machine create venue/7 --module beacon.wasm; telegraft webhook create mail {url} --machine 'venue/*' --secret-file webhook.key
        {}; telegraft backup all.tar",
        sell("first", "venue/7")
    );
    site.sh(&original, &setup).await?;
    site.until_had(&["mail first"]).await?;
    site.sh(
        &original,
        &format!("telegraft restore all.tar --machine venue/7 --into venue/copy; {}", sell("second", "venue/copy")),
    )
    .await?;
    site.probe(&original).await?;
    ensure!(!site.has_had("mail second"), "a copy of a machine has sent its events");
    site.sh(&original, "telegraft machine calls release --machine venue/copy").await?;
    site.until_had(&["mail second"]).await?;
    ensure!(site.had().iter().filter(|one| *one == "mail first").count() == 1, "{:?}", site.had());

    let copy = site.first_host(1, true).await?;
    let used = format!(
        "telegraft cluster init --from all.tar; telegraft machine create shop/new --module teller.wasm; {}; {}",
        charge(&site, "shop/quiet"),
        charge(&site, "shop/new")
    );
    site.sh(&copy, &used).await?;
    site.probe(&copy).await?;
    ensure!(!site.had().iter().any(|one| one.starts_with("charge")), "{:?}", site.had());
    let status = site.try_sh(&copy, "telegraft status").await?.stdout;
    ensure!(status.contains("this cluster is a copy") && status.contains("shop/new"), "{status}");
    let released =
        "telegraft machine calls release --machine '*' --yes; telegraft machine create shop/last --module teller.wasm";
    site.sh(&copy, &format!("{released}; {}", charge(&site, "shop/last"))).await?;
    site.until_had(&["charge shop/quiet", "charge shop/new", "charge shop/last"]).await?;
    copy.passed().and(original.passed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_and_archives_that_are_written_during_transfers_restore_all_money() -> Result<()> {
    let site = Site::new().await?;
    let mut lost = site.first_host(1, true).await?;
    site.sh(&lost, &format!("{BANKS}; telegraft module activate kv.wasm; telegraft token create shop --role read"))
        .await?;
    site.until_saved(&lost, 1).await?;
    let is_saved = AtomicBool::new(false);
    let round = [("a", "b"), ("b", "c"), ("c", "a")].map(|(from, to)| transfer(from, to, 40)).join(" &\n") + " & wait";
    let pay = async {
        while !is_saved.load(Relaxed) {
            site.sh(&lost, &round).await?;
        }
        Ok(())
    };
    let save = async {
        site.sh(&lost, &format!("{round}; {round}; telegraft backup all.tar")).await?;
        is_saved.store(true, Relaxed);
        anyhow::Ok(())
    };
    tokio::try_join!(pay, save)?;
    lost.kill(1)?;
    lost.passed()?;
    // The restored clusters write their own backups.
    fs::rename(site.file("backups"), site.file("archives")).and_then(|()| fs::create_dir(site.file("backups")))?;
    for place in ["all.tar", "archives"] {
        let cluster = site.first_host(1, true).await?;
        let restored = site.json(&cluster, &format!("telegraft cluster init --from {place}")).await?;
        ensure!(restored["disagreements"] == json!([]), "{place}: {restored}");
        site.sh(&cluster, "telegraft machine calls release --machine '*' --yes").await?;
        ensure!(money(&site, &cluster).await? == 0, "{place} has lost money");
        cluster.passed()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_names_the_calls_that_do_not_fit_and_continues_without_replacing_again() -> Result<()> {
    let site = Site::new().await?;
    let cluster = site.first_host(1, true).await?;
    site.sh(&cluster, &format!("{BANKS}; {}", transfer("a", "c", 1))).await?;
    money(&site, &cluster).await?;
    let later = [transfer("a", "b", 3), transfer("a", "c", 1)].join("; ");
    site.sh(&cluster, &format!("telegraft backup --machine 'bank/*' banks.tar; {later}")).await?;
    money(&site, &cluster).await?;
    let unconfirmed = site
        .try_sh(&cluster, "telegraft restore banks.tar --machine bank/b --into bank/b --replace </dev/null")
        .await?;
    let named = "bank/a has results that bank/b has not given, among the calls 1 to 4 of bank/a";
    ensure!(unconfirmed.code == 1 && unconfirmed.stderr.contains(named), "{unconfirmed:?}");

    // A name that the restore needs is taken, so it fails for one machine.
    let failed = site
        .try_sh(&cluster, "telegraft machine create bank/c.restored; telegraft restore banks.tar --all --replace --yes")
        .await?;
    let advice = failed.stderr.rsplit("To continue, run `").next().and_then(|rest| rest.split('`').next());
    ensure!(failed.code == 1, "{failed:?}");
    let advice = advice.with_context(|| format!("{failed:?}"))?;
    let deposit = r#"telegraft call teller.v1.Teller/Deposit '{"amount":100}' --machine bank/a"#;
    // The call of a machine that is still to be replaced must not reach one that was restored.
    site.sh(&cluster, &format!("{deposit}; {}; telegraft machine drop bank/c.restored --yes", transfer("c", "a", 1)))
        .await?;
    let ended: Value = site.json(&cluster, &format!("{advice} --yes")).await?;
    ensure!(ended["disagreements"] == json!([]), "{ended}");
    site.sh(&cluster, &format!("{} --yes", ended["release"].as_str().context("no release")?)).await?;
    let total = money(&site, &cluster).await?;
    ensure!(total == 100, "the banks have {total}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_continues_several_backups_later_finds_the_moment_of_its_first_machines() -> Result<()> {
    let site = Site::new().await?;
    let cluster = site.first_host_with(1, true, "interval = \"1s\"\nkept = 100").await?;
    site.sh(&cluster, &format!("{BANKS}; telegraft module activate kv.wasm; telegraft token create shop --role read"))
        .await?;
    site.sh(&cluster, &transfer("a", "c", 1)).await?;
    money(&site, &cluster).await?;
    site.until_saved(&cluster, 1).await?;
    let backups = || -> Result<BTreeSet<_>> {
        let files = fs::read_dir(site.file("backups/bank+c"))?.flatten().map(|file| file.path());
        Ok(files.filter(|file| file.extension().is_some_and(|it| it == "tar")).collect())
    };
    let add_backups = async |count: usize| {
        let due = backups()?.len() + count;
        until("further backups", PATIENCE, async || {
            site.sh(&cluster, "telegraft call teller.v1.Teller/Deposit '{}' --machine bank/c").await?;
            ensure!(backups()?.len() >= due, "too few");
            Ok(())
        })
        .await
    };
    add_backups(3).await?;
    // This is how a failure leaves the cluster: `bank/a` is restored, and `bank/c` has since had a call of its
    // predecessor.
    site.sh(&cluster, &format!("telegraft backup a.tar --machine bank/a; {}", transfer("a", "c", 3))).await?;
    money(&site, &cluster).await?;
    site.sh(&cluster, "telegraft restore a.tar --into bank/a --replace --yes").await?;
    add_backups(4).await?;
    // The restore does not need the oldest backup.
    fs::write(backups()?.first().context("no backup")?, "damaged")?;
    let ended =
        site.json(&cluster, "telegraft restore backups --all --machine 'bank/*' --replace --continue 4 --yes").await?;
    ensure!(ended["disagreements"] == json!([]), "{ended}");
    site.sh(&cluster, "telegraft machine calls release --machine 'bank/*' --yes").await?;
    let total = money(&site, &cluster).await?;
    ensure!(total == 0, "the banks have {total}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_restore_brings_back_what_a_cluster_or_its_predecessor_has_removed() -> Result<()> {
    const LISTS: &str = "for kind in token grant signer destination secret webhook; do telegraft $kind list; done";
    let site = Site::new().await?;
    let lost = site.first_host(1, true).await?;
    let url = &site.url;
    let lines = format!(
        "telegraft cluster init; telegraft module activate beacon.wasm; telegraft token create leaked --role admin
        telegraft grant set leaked --role admin; telegraft signer add leaked signer.pem; telegraft webhook create leaked {url}
        telegraft destination allow https://leaked.example.com
        telegraft secret set leaked --file webhook.key --destination https://leaked.example.com
        telegraft backup old.tar
        telegraft token revoke leaked; telegraft grant remove leaked; telegraft signer remove leaked; telegraft webhook remove leaked
        telegraft secret remove leaked; telegraft destination remove https://leaked.example.com
        telegraft backup new.tar"
    );
    site.sh(&lost, &lines).await?;
    let restored = site.first_host(1, true).await?;
    site.sh(&restored, "telegraft cluster init --from new.tar").await?;
    for cluster in [&lost, &restored] {
        let told = site.sh(cluster, "telegraft restore old.tar --records --replace --yes").await?;
        let listed = site.sh(cluster, LISTS).await?;
        ensure!(told.matches("no restore takes back").count() == 6 && !listed.contains("leaked"), "{told}{listed}");
    }
    // A webhook goes with the machine that is replaced, and must not come back with its old secret.
    let lines = format!(
"telegraft webhook create own {url} --secret-file admin.token; telegraft backup own.tar
        telegraft webhook update own --secret-file webhook.key; telegraft restore own.tar --all --records --replace --yes"
);
    let told = site.sh(&lost, &lines).await?;
    ensure!(told.contains("not restored: the webhook own"), "{told}");
    restored.passed().and(lost.passed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminated_restore_says_how_to_continue() -> Result<()> {
    let site = Site::new().await?;
    let cluster = site.first_host(1, true).await?;
    site.sh(&cluster, &format!("{BANKS}; telegraft backup --machine 'bank/*' banks.tar")).await?;
    // The note comes just before the first machine. The restore may still end before the signal arrives.
    let lines = r#"mkfifo errors; "$0" restore banks.tar --all --replace --yes --timeout 60s 2>errors &
        exec <errors; while read -r line; do case $line in *interrupted*) break ;; esac; done
        kill $! || true; cat >&2; wait $!"#;
    let ran = site.try_sh(&cluster, lines).await?;
    ensure!(ran.code == 0 || (ran.code == 1 && ran.stderr.contains("To continue, run")), "{ran:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminated_restore_leaves_no_temporary_files() -> Result<()> {
    let site = Site::new().await?;
    let mut cluster = site.first_host(1, true).await?;
    site.sh(&cluster, &format!("{BANKS}; telegraft backup all.tar")).await?;
    until("a scheduled backup", PATIENCE, async || {
        site.sh(&cluster, "telegraft restore backups --machine main --at latest --into copy").await
    })
    .await?;
    site.sh(&cluster, "mkfifo pipe").await?;
    // Each gets its signal when it has a file at this depth. Nobody opens the pipe for writing.
    for (command, depth) in [
        ("restore backups --machine main --at latest --into copy --replace --yes", 3),
        ("restore all.tar --all --replace --yes", 2),
        ("restore pipe --into copy", 1),
        ("cluster init --from all.tar", 2),
    ] {
        // No command can end, because the host answers nothing. Each one's first calls run out of time.
        cluster.host_mut(1)?.pause()?;
        let lines = format!(
            r#"mkdir tmp; TMPDIR=$PWD/tmp "$0" {command} --timeout 3s &
            while kill -0 $! && test -z "$(find tmp -mindepth {depth})"; do sleep 0.02; done
            kill $!; wait $! || true; rmdir tmp"#
        );
        let ran = site.try_sh(&cluster, &lines).await?;
        cluster.host_mut(1)?.resume()?;
        ensure!(ran.code == 0 && ran.stderr.contains("interrupted"), "{command}: {ran:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advice_of_an_interrupted_init_completes_the_cluster() -> Result<()> {
    let site = Site::new().await?;
    let lost = site.first_host(1, true).await?;
    site.sh(&lost, &format!("{BANKS}; telegraft module activate kv.wasm; telegraft backup all.tar; telegraft backup --machine 'bank/a*' a.tar")).await?;
    // This is how an interruption leaves the cluster: with some machines, and with `main` under another name.
    let cluster = site.first_host(1, true).await?;
    site.sh(
        &cluster,
        "telegraft cluster init --from a.tar; telegraft restore all.tar --machine main --into main.restored",
    )
    .await?;
    let again = site.try_sh(&cluster, "telegraft cluster init --from all.tar").await?;
    ensure!(again.stderr.contains("To continue, run `telegraft restore all.tar --all --records`"), "{again:?}");
    let told = site.sh(&cluster, "telegraft restore all.tar --all --records").await?;
    ensure!(told.contains("all machines are held") && !told.contains("--replace"), "{told}");

    let running = site.first_host(1, true).await?;
    site.sh(&lost, "telegraft backup --machine main main.tar").await?;
    site.sh(&running, "telegraft cluster init; telegraft restore main.tar --into main.restored").await?;
    let again = site.try_sh(&running, "telegraft cluster init --from main.tar").await?;
    ensure!(again.stderr.contains("To continue, run `telegraft restore main.tar --into main --replace"), "{again:?}");
    site.sh(&running, "telegraft machine drop main.restored --yes").await?;
    let again = site.try_sh(&running, "telegraft cluster init --from all.tar").await?;
    ensure!(again.stderr.contains("To continue, run `telegraft restore all.tar --all --records`"), "{again:?}");
    let told = site.sh(&running, "telegraft restore all.tar --all").await?;
    ensure!(told.contains("the restored machines are held") && told.contains("--groups 3-6"), "{told}");
    running.passed().and(cluster.passed()).and(lost.passed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_stays_held_when_a_restored_or_recovered_cluster_is_released() -> Result<()> {
    const RELEASE: &str = "telegraft machine calls release --machine '*' --yes";
    let site = Site::new().await?;
    let mut lost = site.first_host(1, true).await?;
    let setup = "telegraft cluster init; telegraft module activate kv.wasm; telegraft token create shop --role read
        telegraft backup --machine main one.tar; for name in trial freed; do telegraft restore one.tar --into $name; done";
    site.sh(&lost, setup).await?;
    site.until_saved(&lost, 1).await?;
    // Of the scheduled files, only the archive has this release.
    site.sh(&lost, "telegraft machine calls release --machine freed; telegraft backup all.tar").await?;
    site.until_saved(&lost, 1).await?;
    ensure!(lost.host_mut(1)?.terminate(PATIENCE)?.success());
    fs::rename(site.file("backups"), site.file("archives")).and_then(|()| fs::create_dir(site.file("backups")))?;
    let check = async |cluster: &Cluster, then: &str| {
        let done = until("the release", PATIENCE, async || site.json(cluster, RELEASE).await).await?;
        let held = site.json(cluster, "telegraft machine calls --machine '*'").await?["machines"].take();
        ensure!(done["held_before"] == json!(["trial"]), "{done}");
        ensure!(held[0]["machine"] == "trial" && held[0]["held"] == true && held[1].is_null(), "{held}");
        let done = site.json(cluster, then).await?;
        ensure!(done["released"][0]["machine"] == "trial", "{done}");
        Ok(())
    };
    for place in ["all.tar", "archives"] {
        let cluster = site.first_host(1, true).await?;
        site.sh(&cluster, &format!("telegraft cluster init --from {place} --hold-alarms")).await?;
        check(&cluster, &format!("{RELEASE} --held-before")).await?;
        cluster.passed()?;
    }
    site.sh(&lost, &format!("telegraft cluster recover --copy --yes --config {:?}", lost.host(1)?.config())).await?;
    lost.host_mut(1)?.start()?;
    check(&lost, "telegraft machine calls release --machine trial").await?;
    lost.passed()
}
