//! Disasters: a cluster is lost and comes back from its scheduled backups, or a single host is left.

use std::fs;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use telegraft_proto::{
    MACHINE_METADATA,
    kv::{GetRequest, PutRequest, kv_client::KvClient},
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
    repository::in_repository,
};

use super::site::{LONG, Site, WEBHOOK_SECRET, emit};

/// Number of machines that clients' first writes create.
const VENUES: usize = 100;
/// Gives a cluster records of each kind, and some machines. `URL` is that of the endpoint.
const SETUP: &str = "telegraft module activate beacon.wasm
    telegraft machine create gone --from main; telegraft machine create old --from main --replicas 1
    telegraft role set customer --permissions read,write,create
    telegraft token create shop --role customer --machine 'venue/*' >shop.token
    telegraft token create leaked --role admin >leaked.token
    telegraft grant set ada --role read
    telegraft machine limits --defaults --set rows=54321
    telegraft template set --machine 'venue/*' --module kv.wasm --create-on-write --quota 200
    telegraft setting set --machine 'venue/*' currency=EUR
    telegraft destination allow https://pay.example.com --machine 'venue/*'
    telegraft secret set pay --file webhook.key --destination https://pay.example.com --machine 'venue/*'
    telegraft webhook create own \"$URL/?key=in-the-url\" --secret-file webhook.key
    telegraft webhook create all $URL --machine 'ma*' --secret-file webhook.key
    telegraft signer add release signer.pem";

fn by<T>(token: &str, machine: &str, message: T) -> Result<tonic::Request<T>> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {}", token.trim()).parse()?);
    request.metadata_mut().insert(MACHINE_METADATA, machine.parse()?);
    request.metadata_mut().insert("telegraft-consistency", "linearizable".parse()?);
    request.set_timeout(PATIENCE);
    Ok(request)
}

/// Has a client write a value to a machine. Returns the one that was there, if it `reads`.
async fn swap(cluster: &Cluster, token: &str, machine: &str, value: &str, reads: bool) -> Result<String> {
    let mut client = KvClient::new(cluster.client(1)?.channel());
    let get = by(token, machine, GetRequest { key: "k".into() })?;
    let old = if reads { client.get(get).await?.into_inner().value } else { Bytes::new() };
    let put = PutRequest { key: "k".into(), value: value.to_owned().into() };
    until("a write", PATIENCE, async || Ok(client.put(by(token, machine, put.clone())?).await?)).await?;
    Ok(String::from_utf8(old.into())?)
}

/// Has a client write `round` and its name to each venue, and checks that it has the round before.
async fn write_to_venues(cluster: &Cluster, token: &str, round: u32) -> Result<()> {
    let client = async |first| {
        for number in (first..VENUES).step_by(4) {
            let name = format!("venue/{number}");
            let old = swap(cluster, token, &name, &format!("{round} {name}"), round > 0).await?;
            ensure!(round == 0 || old == format!("{} {name}", round - 1), "{name} has {old:?}");
        }
        Ok(())
    };
    tokio::try_join!(client(0), client(1), client(2), client(3)).map(drop)
}

/// The blocks of commands in the runbook, with the site's paths.
fn runbook() -> Result<Vec<String>> {
    let page = fs::read_to_string(in_repository("docs/operating/repair/lost-cluster.md"))?;
    let page = page.replace("/mnt/backups/telegraft", "backups").replace("/etc/telegraft/", "");
    Ok(page.split("```").filter_map(|block| block.strip_prefix("sh\n")).map(str::to_owned).collect())
}

/// Checks that the list of webhooks and the status say which webhooks wait for a release.
async fn check_reports_of_holds(site: &Site, cluster: &Cluster) -> Result<()> {
    let listed = site.sh(cluster, "telegraft webhook list").await?;
    let waits = |name: &str| listed.contains(&format!("{name}: it sends nothing of"));
    ensure!(waits("own") && waits("all"), "{listed}");
    until("the warning", PATIENCE, async || {
        let status = site.try_sh(cluster, "telegraft status").await?;
        ensure!(status.stdout.contains("the webhook own waits for the release"), "{status:?}");
        Ok(())
    })
    .await
}

/// The commands that show all records but the webhooks.
const RECORDS: &str = "telegraft token list; telegraft role list; telegraft grant list; telegraft signer list
    telegraft destination list; telegraft secret list; telegraft setting list --machine 'venue/*'; telegraft template list
    telegraft machine limits --defaults | grep rows";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_a_hundred_machines_comes_back_by_the_runbook() -> Result<()> {
    let site = Site::new().await?;
    let mut lost = site.first_host(3, true).await?;
    site.sh(&lost, "telegraft cluster init").await?;
    site.add_hosts(&mut lost).await?;
    let url = &site.url;
    site.sh(&lost, &format!("URL={url}\n{SETUP}")).await?;
    let [shop, leaked] = ["shop", "leaked"].map(|name| fs::read_to_string(site.file(&format!("{name}.token"))));
    let shop = shop?;
    let leaked = leaked?;
    write_to_venues(&lost, &shop, 0).await?;
    site.until_saved(&lost, 2).await?;
    // These are only in the archived logs.
    write_to_venues(&lost, &shop, 1).await?;
    let changes = "telegraft machine drop gone --yes; telegraft machine rename old new; telegraft token revoke leaked";
    site.sh(&lost, &format!("{changes}; {}", emit("before"))).await?;
    site.until_had(&["own before"]).await?;
    site.until_saved(&lost, 1).await?;
    let records = site.sh(&lost, RECORDS).await?;
    for id in lost.ids() {
        lost.kill(id)?;
    }
    lost.passed()?;
    for file in fs::read_dir(site.file("backups/_cluster"))? {
        let text = String::from_utf8_lossy(&fs::read(file?.path())?).into_owned();
        ensure!([WEBHOOK_SECRET, "in-the-url", shop.trim()].iter().all(|secret| !text.contains(secret)));
    }

    let mut cluster = site.first_host(3, true).await?;
    let mut exported = String::new();
    for block in runbook()? {
        if block.contains("release") {
            site.sh(&cluster, &emit("held")).await?;
            site.probe(&cluster).await?;
            ensure!(!site.has_had("own held") && !site.has_had("all held"), "a restored webhook has not waited");
            check_reports_of_holds(&site, &cluster).await?;
        }
        let run = async || {
            let ran = site.script(&cluster, &format!("{exported}{block}")).await?;
            ensure!(ran.code == 0, "{block}: {ran:?}");
            Ok(())
        };
        if block.contains("status") {
            until("health", LONG, run).await?
        } else {
            run().await?
        }
        exported.extend(block.lines().filter(|line| line.contains("export")).map(|line| format!("{line}\n")));
        if block.contains("cluster init") {
            site.add_hosts(&mut cluster).await?;
        }
    }
    write_to_venues(&cluster, &shop, 2).await?;
    let restored = site.sh(&cluster, RECORDS).await?;
    ensure!(restored == records, "{restored}\ninstead of\n{records}");
    ensure!(swap(&cluster, &leaked, "venue/0", "", true).await.is_err(), "a revoked token is valid again");
    let listed = site.json(&cluster, "telegraft machine list").await?;
    let machines = listed["machines"].as_array().context("no machines")?;
    let others: Vec<_> = machines.iter().take(2).map(|machine| json!([machine["name"], machine["replicas"]])).collect();
    ensure!(machines.len() == VENUES + 2 && others == [json!(["main", null]), json!(["new", 1])], "{listed}");
    swap(&cluster, &shop, "venue/next", "by the restored template", false).await?;
    site.until_had(&["own held", "all held"]).await?;
    cluster.passed()
}

fn names(machines: &Value) -> Vec<&str> {
    machines.as_array().into_iter().flatten().filter_map(|machine| machine["name"].as_str()).collect()
}

/// Checks who gets the records, and that a cluster's own backup brings back no revoked token and overwrites nothing
/// unasked.
async fn check_files(site: &Site, cluster: &Cluster) -> Result<()> {
    let by_role =
        "export TELEGRAFT_TOKEN=$(telegraft token create saver --role backup); telegraft backup plain.tar --json";
    let plain = site.try_sh(cluster, by_role).await?;
    ensure!(plain.json()?["records"].is_null() && plain.stderr.contains("permission `access`"), "{plain:?}");
    let prefix = site.json(cluster, "telegraft backup --machine 'venue/*' venues.tar").await?;
    ensure!(names(&prefix["machines"]) == ["venue/0"] && prefix["records"].is_null(), "{prefix}");
    ensure!(site.json(cluster, "telegraft backup all.tar").await?["records"]["token"] == 3);

    site.sh(cluster, "telegraft token revoke saver; telegraft role set customer --permissions read").await?;
    let kept = site.sh(cluster, "telegraft restore all.tar --records").await?;
    ensure!(
        kept.contains("the role customer, because it was rotated or changed")
            && kept.contains("saver, because it was revoked"),
        "{kept}"
    );
    let replaced =
        site.sh(cluster, "telegraft restore all.tar --records --replace --yes; telegraft token list").await?;
    ensure!(
        replaced.contains("not restored: the role customer") && replaced.matches("saver").count() == 1,
        "{replaced}"
    );
    site.sh(cluster, "telegraft role set customer --permissions read,write,create").await?;
    let unclear = site.try_sh(cluster, "telegraft restore all.tar").await?;
    ensure!(unclear.code == 2 && unclear.stderr.contains("--into NAME for one machine, --all"), "{unclear:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_earlier_time_has_its_machines_and_settings_but_no_revoked_token() -> Result<()> {
    let site = Site::new().await?;
    let lost = site.first_host(1, true).await?;
    site.sh(&lost, &format!("telegraft cluster init\nURL={}\n{SETUP}", site.url)).await?;
    let shop = fs::read_to_string(site.file("shop.token"))?;
    swap(&lost, &shop, "venue/0", "then", false).await?;
    check_files(&site, &lost).await?;
    site.until_saved(&lost, 2).await?;
    let then = site.sh(&lost, "printf %s $(date -u +%FT%T.%6NZ)").await?;
    swap(&lost, &shop, "venue/0", "later", false).await?;
    swap(&lost, &shop, "venue/later", "later", false).await?;
    let changes = "telegraft machine drop gone --yes; telegraft machine rename old new
        telegraft setting set --machine 'venue/*' currency=USD; telegraft token revoke leaked";
    site.sh(&lost, changes).await?;
    site.until_saved(&lost, 1).await?;
    lost.passed()?;

    let cluster = site.first_host(1, false).await?;
    let late = site.try_sh(&cluster, "telegraft cluster init --from backups --at 2999-01-01T00:00:00Z").await?;
    ensure!(late.code == 1 && late.stderr.contains("--at latest"), "{late:?}");
    let early = site.try_sh(&cluster, "telegraft restore backups --all").await?;
    ensure!(early.code != 0 && early.stderr.contains("`telegraft cluster init --from backups"), "{early:?}");
    // A damaged backup stands for any interruption. In a complete file, only its restore finds that.
    let damage = "cp -r backups/gone whole; for file in backups/gone/*.tar; do
        telegraft backup $file --from $file; printf x | dd of=$file bs=1 seek=9000 conv=notrunc; done";
    site.sh(&cluster, damage).await?;
    let begun =
        site.try_sh(&cluster, &format!("telegraft cluster init --from backups --at {then} --hold-alarms")).await?;
    ensure!(begun.code == 1 && begun.stderr.contains("1 of 4 machines failed"), "{begun:?}");
    ensure!(
        begun.stderr.contains("lacks the key") && !site.sh(&cluster, "telegraft template list").await?.contains("kv")
    );
    ensure!(!begun.stderr.contains("dropped machine main"), "{begun:?}");
    let again = begun.stderr.split("To continue, run `").nth(1).and_then(|rest| rest.split('`').next());
    let again = again.filter(|again| again.ends_with("--hold-alarms")).with_context(|| format!("{begun:?}"))?;
    let ended = site.try_sh(&cluster, &format!("cp whole/*.tar backups/gone; {again} --json")).await?;
    let result: Value = serde_json::from_str(&ended.stdout).with_context(|| format!("{ended:?}"))?;
    ensure!(names(&result["machines"]) == ["gone"] && result["kept"] == json!(["main", "old", "venue/0"]), "{result}");
    ensure!(ended.code == 1 && ended.stderr.contains("the webhook own: this host lacks the key"), "{ended:?}");
    ensure!(swap(&cluster, &shop, "venue/0", "", true).await? == "then");
    let records = site.sh(&cluster, RECORDS).await?;
    ensure!(records.contains("EUR") && records.contains("kv") && !records.contains("leaked"), "{records}");
    until("the new cluster's own backups", PATIENCE, async || {
        let unclear = site.try_sh(&cluster, "telegraft restore backups --all").await?;
        ensure!(unclear.code == 2 && unclear.stderr.contains("--origin"), "{unclear:?}");
        Ok(())
    })
    .await?;
    let origin = again.split(' ').skip_while(|word| *word != "--origin").nth(1).context("no origin")?;
    let one = format!("telegraft restore backups --origin {origin} --machine venue/0 --at latest --into venue/copy");
    site.sh(&cluster, &one).await?;
    ensure!(swap(&cluster, &shop, "venue/copy", "", true).await? == "later");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_gives_a_backup_that_is_marked_as_possibly_old() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.install(telegraft_modules::KV).await?;
    let folder = tempfile::tempdir()?;
    let [all, main] = ["all.tar", "main.tar"].map(|name| folder.path().join(name).to_string_lossy().into_owned());
    let host = cluster.client(1)?.clone();
    // Each host gets one.
    for name in ["a", "b", "c"] {
        at(&host, &["--json", "machine", "create", name, "--replicas", "1"]).await?.json()?;
    }
    at(&host, &["--json", "call", "kv.v1.Kv/Put", r#"{"key":"saved"}"#]).await?.json()?;
    at(&host, &["--json", "token", "create", "shop", "--role", "write"]).await?.json()?;
    cluster.wait_until_applied().await?;
    cluster.kill(2)?;
    cluster.kill(3)?;
    let address = host.address().to_string();
    let refused = telegraft_tests::command::telegraft(&["backup", &all, "--host", &address, "--timeout", "2s"]).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("--survivor"), "{refused:?}");
    let one = at(&host, &["--json", "backup", "--survivor", "--machine", "main", &main]).await?.json()?;
    ensure!(one["possibly_old"] == true, "{one}");
    let whole = at(&host, &["backup", "--survivor", &all]).await?;
    ensure!(whole.code == 1 && whole.stderr.matches("is missing").count() == 2, "{whole:?}");
    for arguments in [["verify", &all], ["inspect", &all], ["verify", &main], ["inspect", &main]] {
        let shown = at(&host, &[&["backup"], &arguments[..]].concat()).await?;
        ensure!(shown.code == 0 && shown.stdout.contains("possibly old"), "{shown:?}");
    }
    cluster.passed()?;

    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let host = cluster.client(1)?;
    for arguments in [["restore", &all, "--all", "--records"], ["restore", &main, "--into", "copy"]] {
        let restored = at(host, &arguments).await?;
        ensure!(restored.code == 0 && restored.stderr.contains("possibly old"), "{restored:?}");
    }
    ensure!(at(host, &["sql", "SELECT CAST(key AS TEXT) FROM pairs"]).await?.stdout.contains("saved"));
    ensure!(at(host, &["token", "list"]).await?.stdout.contains("shop"));
    cluster.passed()
}
