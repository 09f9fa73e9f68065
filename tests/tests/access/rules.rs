//! Settings, destinations, secrets and the grants of machines, with the module `teller`.

use std::{fs, path::Path, process::Command};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use telegraft_tests::polling::{PATIENCE, until};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
};

use super::closed::{ADMIN, Closed, refused};

const VALUES: [&str; 2] = ["first-value-of-the-secret", "second-value-of-the-secret"];
/// What both have.
const COMMON: &str = "-value-of-the-secret";

/// A setting as a machine's module reads it; null if it has none.
async fn read(closed: &Closed, host: u64, machine: &str, name: &str) -> Result<Value> {
    let line = format!(
        r#"call teller.v1.Teller/GetSetting {{"name":"{name}"}} --consistency linearizable --machine {machine}"#
    );
    Ok(closed.json(host, ADMIN, &line).await?["reply"]["value"].clone())
}

/// The balance of a machine, which its migration has taken from the setting `opening`.
async fn balance(closed: &Closed, machine: &str) -> Result<Value> {
    let line = format!("call teller.v1.Teller/GetTotals {{}} --consistency linearizable --machine {machine}");
    Ok(closed.json(1, ADMIN, &line).await?["reply"]["balance"].clone())
}

async fn until_listed(closed: &Closed, machine: &str, expected: Value) -> Result<()> {
    until("the settings of a machine", PATIENCE, async || {
        let listed = closed.json(1, ADMIN, &format!("setting list --machine {machine}")).await?;
        let settings = listed["settings"].as_array().context("no settings")?.iter();
        let short: Value = settings.map(|one| json!([one["name"], one["value"], one["source"]])).collect();
        ensure!(short == expected, "{listed}");
        Ok(())
    })
    .await
}

async fn settings_reach_modules_and_follow_names(closed: &Closed) -> Result<()> {
    let tenant = closed.token("tenant --role admin@v/*").await?;
    closed.json(1, &tenant, "setting set opening=5 color=red --machine v/*").await?;
    refused(&closed.run(1, &tenant, "setting set color=red --machine v*").await?, &["PERMISSION_DENIED"])?;
    closed.json(1, ADMIN, "machine create v/1 --module FOLDER/teller.wasm").await?;
    ensure!(balance(closed, "v/1").await? == "5");
    closed.json(2, &tenant, "setting set opening=7 --machine v/1").await?;
    // Two hosts have no replica of these.
    for host in 1..=2 {
        closed.json(host, ADMIN, &format!("machine create v/copy{host} --from v/1 --replicas 1")).await?;
        ensure!(balance(closed, &format!("v/copy{host}")).await? == "7");
    }
    let changed = closed.json(3, &tenant, "setting set color=blue opening=6 --machine v/*").await?;
    ensure!(changed["succeeded"] == 3, "{changed}");
    for (host, machine) in (1..).zip(["v/1", "v/copy1", "v/copy2"]) {
        ensure!(
            read(closed, host, machine, "color").await? == "blue"
                && read(closed, host, machine, "opening").await? == "7"
        );
    }
    closed.json(1, ADMIN, "backup FOLDER/v.tar --machine v/1").await?;
    closed.json(1, ADMIN, "setting set size=9 --machine w*").await?;
    closed.json(1, ADMIN, "machine rename v/copy1 w1").await?;
    until_listed(closed, "w1", json!([["opening", "7", "own"], ["size", "9", "prefix"]])).await?;
    closed.json(1, ADMIN, "restore FOLDER/v.tar --into w2").await?;
    until_listed(
        closed,
        "w2",
        json!([["color", "blue", "restored"], ["opening", "7", "own"], ["size", "9", "prefix"]]),
    )
    .await?;
    closed.json(1, ADMIN, "setting unset color opening --machine w2").await?;
    until_listed(closed, "w2", json!([["size", "9", "prefix"]])).await?;
    closed.json(1, ADMIN, "setting unset color --machine v/*").await?;
    ensure!(read(closed, 2, "v/1", "color").await?.is_null());

    let many = |from: u32| (from..from + 200).map(|number| format!("s{number}=")).collect::<Vec<_>>().join(" ");
    closed.json(1, ADMIN, &format!("setting set {} --machine v/1", many(0))).await?;
    refused(&closed.run(1, ADMIN, &format!("setting set {} --machine v/1", many(200))).await?, &["at most 256"])?;
    ensure!(read(closed, 1, "v/1", "s199").await? == "" && read(closed, 1, "v/1", "s200").await?.is_null());
    refused(&closed.run(1, ADMIN, "setting set a$=1").await?, &["cannot be a setting"])
}

/// Whether a file, or one in a folder, has the value of a secret.
fn reveals(path: &Path) -> bool {
    let Ok(entries) = fs::read_dir(path) else {
        let bytes = fs::read(path).unwrap_or_default();
        return String::from_utf8_lossy(&bytes).contains(COMMON);
    };
    entries.flatten().any(|entry| reveals(&entry.path()))
}

async fn secrets_are_kept_encrypted_and_change_their_key(closed: &Closed, old_key: &str) -> Result<()> {
    let set = "secret set pay --machine v/* --file FOLDER/first";
    refused(&closed.run(1, ADMIN, set).await?, &["--destination"])?;
    refused(&closed.run(1, ADMIN, &format!("{set} --destination https://*")).await?, &["every host"])?;
    let first = closed.json(1, ADMIN, &format!("{set} --destination HTTP://localhost:80/")).await?;
    let second = closed.json(2, ADMIN, "secret set pay --machine v/* --file FOLDER/second").await?;
    ensure!(second["destinations"] == json!(["http://localhost"]), "{second}");

    let new_key = "b2".repeat(32);
    let warns = async |expected: bool| {
        until("the condition of the key to change", PATIENCE, async || {
            let status = closed.run(1, ADMIN, "status").await?;
            ensure!(status.stdout.contains("lacks the key") == expected, "{status:?}");
            ensure!(status.code == i32::from(expected), "{status:?}");
            Ok(())
        })
        .await
    };
    fs::write(closed.file("secrets.key"), &new_key)?;
    warns(true).await?;
    refused(&closed.run(1, ADMIN, "secret reencrypt").await?, &["lacks the key"])?;
    fs::write(closed.file("secrets.key"), format!("{new_key}\n{old_key}\n"))?;
    let changed = closed.json(3, ADMIN, "secret reencrypt").await?;
    ensure!(changed["secrets"][0]["key_id"] != first["key_id"], "{changed}");
    fs::write(closed.file("secrets.key"), &new_key)?;
    warns(false).await?;
    ensure!(closed.json(1, ADMIN, "secret list --machine v/1").await? == changed);

    closed.json(1, ADMIN, "backup FOLDER/all.tar").await?;
    ensure!(reveals(&closed.file("first")) && !reveals(&closed.file("all.tar")));
    for id in 1..=3 {
        let host = closed.cluster.host(id)?;
        ensure!(!reveals(&host.data_dir()) && !reveals(&host.log_file()));
    }
    ensure!(!closed.run(1, ADMIN, "audit --after 0 --json").await?.stdout.contains(VALUES[1]));
    Ok(())
}

/// Answers one request without a body. Returns its header `authorization`, which the response repeats.
async fn answer(server: &TcpListener) -> Result<String> {
    let (stream, _) = tokio::time::timeout(PATIENCE, server.accept()).await??;
    let mut lines = BufReader::new(stream).lines();
    let mut found = String::new();
    while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
        found.extend(line.strip_prefix("authorization: "));
    }
    let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nSeen: {found}\r\nContent-Length: {}", found.len());
    lines.get_mut().write_all(format!("{head}\r\n\r\n{found}").as_bytes()).await?;
    Ok(found)
}

/// Has `v/1` call a server with the secret `pay`. Returns the index of the write.
async fn pay(closed: &Closed, url: &str) -> Result<String> {
    let request = json!({ "url": url, "headers": [{ "name": "authorization", "value": "key=", "secret": "pay" }] });
    let done = closed.json(1, ADMIN, &format!("call teller.v1.Teller/Request {request} --machine v/1")).await?;
    Ok(done["reply"]["index"].as_str().context("no index")?.to_owned())
}

/// The first result that `v/1` gets after an index.
async fn result(closed: &Closed, after: &str) -> Result<Value> {
    let line = format!(r#"call teller.v1.Teller/ListResults {{"afterIndex":{after}}} --machine v/1"#);
    until("a result", PATIENCE, async || {
        closed.json(1, ADMIN, &line).await?["reply"]["results"].get(0).cloned().context("none")
    })
    .await
}

/// Runs a command, which must show `expected`, and no secret.
async fn hides(closed: &Closed, line: &str, expected: &str) -> Result<()> {
    let shown = until(line, PATIENCE, async || {
        let ran = closed.run(1, ADMIN, &format!("{line} --machine v/1")).await?;
        ensure!(ran.stdout.contains(expected), "{ran:?}");
        Ok(ran.stdout)
    });
    let shown = shown.await?;
    ensure!(!shown.contains(COMMON), "{shown}");
    Ok(())
}

async fn a_secret_reaches_only_its_server(closed: &Closed) -> Result<()> {
    let bound = TcpListener::bind("127.0.0.1:0").await?;
    let other = TcpListener::bind("127.0.0.1:0").await?;
    let [url, elsewhere] = [bound.local_addr()?, other.local_addr()?].map(|address| format!("http://{address}"));
    closed.json(1, ADMIN, "destination allow http://127.0.0.1:* --machine v/1").await?;
    for (file, value) in ["first", "second"].into_iter().zip(VALUES) {
        closed
            .json(1, ADMIN, &format!("secret set pay --machine v/1 --file FOLDER/{file} --destination {url}"))
            .await?;
        // The leader is any host, and must know the new value.
        for host in 2..=3 {
            closed.json(host, ADMIN, "secret list --machine v/1").await?;
        }
        let made = pay(closed, &url).await?;
        hides(closed, "machine calls --json", r#""secret":"pay""#).await?;
        ensure!(answer(&bound).await? == format!("key={value}"));
        let paid = result(closed, &made).await?;
        ensure!(paid["body"] == STANDARD.encode("key=[secret]") && !paid.to_string().contains(COMMON), "{paid}");
        hides(closed, &format!("machine explain {made}"), &url).await?;
        let handled = paid["index"].as_str().context("no index")?;
        hides(closed, &format!("machine explain {handled} --json"), "key=[secret]").await?;
    }
    let refused = result(closed, &pay(closed, &elsewhere).await?).await?;
    ensure!(refused["message"].to_string().contains("not bound") && refused["mayHaveArrived"] != true, "{refused}");
    ensure!(other.into_std()?.accept().is_err(), "the other server was called");
    hides(closed, "logs", "the secret pay is not bound").await?;

    closed.json(1, ADMIN, "debug bundle FOLDER/bundle.tar.gz").await?;
    let bundle = Command::new("tar").arg("xzOf").arg(closed.file("bundle.tar.gz")).output()?;
    let bundle = String::from_utf8_lossy(&bundle.stdout);
    ensure!(bundle.contains("telegraft_module_requests_total") && !bundle.contains(COMMON));
    closed.json(1, ADMIN, "destination remove http://127.0.0.1:* --machine v/1").await?;
    closed.json(1, ADMIN, "secret remove pay --machine v/1").await.map(drop)
}

async fn destinations_and_grants_are_listed(closed: &Closed) -> Result<()> {
    let allow = "destination allow http://localhost:* --machine v/* --network 127.0.0.1";
    let allowed = closed.json(1, ADMIN, allow).await?;
    ensure!(allowed == json!({ "machines": "v/*", "pattern": "http://localhost:*", "networks": ["127.0.0.1/32"] }));
    refused(&closed.run(1, ADMIN, "destination allow http://localhost/path").await?, &["not a destination"])?;
    for (machine, expected) in [("v/1", json!([allowed])), ("w1", json!([]))] {
        ensure!(
            closed.json(2, ADMIN, &format!("destination list --machine {machine}")).await?["destinations"] == expected
        );
    }
    refused(&closed.run(1, ADMIN, "destination remove http://localhost:* --machine v/1").await?, &["for exactly v/1"])?;
    closed.json(1, ADMIN, "destination remove http://localhost:* --machine v/*").await?;
    closed.json(1, ADMIN, "grant set --from-machine v/* --role write --machine w1").await?;
    let grants = closed.json(1, ADMIN, "grant list").await?;
    ensure!(grants == json!({ "grants": [], "machines": [{ "name": "v/*", "grants": ["write@w1"] }] }), "{grants}");
    closed.json(1, ADMIN, "grant remove --from-machine v/*").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_give_machines_settings_secrets_destinations_and_grants() -> Result<()> {
    let key = "a1".repeat(32);
    let second = format!("\u{feff}{}\r\n", VALUES[1]);
    let files = [("secrets.key", &*key), ("first", VALUES[0]), ("second", &*second)];
    let mut closed = Closed::start(3, "[secrets]\nkey_file = \"FOLDER/secrets.key\"", &files).await?;
    fs::write(closed.file("teller.wasm"), telegraft_modules::TELLER)?;
    settings_reach_modules_and_follow_names(&closed).await?;
    destinations_and_grants_are_listed(&closed).await?;
    // The next part searches the hosts' files.
    a_secret_reaches_only_its_server(&closed).await?;
    secrets_are_kept_encrypted_and_change_their_key(&closed, &key).await?;
    let audit = closed.audit(1).await?.join("\n");
    for action in
        "setting.change destination.allow destination.remove secret.set secret.reencrypt machine-grant.set".split(' ')
    {
        ensure!(audit.contains(&format!("{action} v/* done")), "{action}: {audit}");
    }

    // Each leader of these machines knows from its own files what they have.
    for id in 1..=3 {
        closed.cluster.kill(id)?;
    }
    for id in 1..=3 {
        closed.cluster.host_mut(id)?.start()?;
    }
    until("a change after a restart", PATIENCE, async || {
        closed.json(1, ADMIN, "setting unset size --machine w*").await
    })
    .await?;
    ensure!(read(&closed, 2, "w2", "size").await?.is_null());
    closed.json(1, ADMIN, "secret remove pay --machine v/*").await?;
    closed.cluster.passed()
}
