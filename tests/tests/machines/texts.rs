//! Texts that the command line reads, as editors save them, and texts of modules and callers that it prints.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{at, shell},
};

const HOSTILE: &str = "=\u{1b}]0;title\u{7}\u{9b}2J\u{202e}\r\nforged";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_from_a_module_stays_text_and_json_keeps_its_value() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::BEACON).await?;
    let host = cluster.client(1)?;
    let steps = |step: Value| json!({ "steps": [step] }).to_string();
    let send = steps(json!({ "send": { "key": "k", "text": HOSTILE } }));
    at(host, &["--json", "call", "Run", &send]).await?.json()?;
    let fail = steps(json!({ "fail": HOSTILE }));
    let select = format!("SELECT '{HOSTILE}' AS v");
    for (arguments, value) in [
        (&["call", "Run", &fail][..], "/error/message"),
        (&["watch", "--after", "0", "--count", "1"], "/message/text"),
        (&["sql", &select], "/rows/0/v"),
    ] {
        let plain = at(host, arguments).await?;
        let json = at(host, &[arguments, &["--json"]].concat()).await?;
        let plain = plain.stdout + &plain.stderr;
        let json = if json.code == 0 { json.stdout } else { json.stderr };
        for text in [&plain, &json] {
            ensure!(text.contains("title") && !text.contains("\nforged"), "{arguments:?}: {text:?}");
            ensure!(!text.contains(['\u{1b}', '\u{7}', '\u{9b}', '\u{202e}', '\r']), "{arguments:?}: {text:?}");
        }
        ensure!(serde_json::from_str::<Value>(&json)?.pointer(value) == Some(&json!(HOSTILE)), "{json}");
    }
    let guarded = at(host, &["sql", "--csv", &select]).await?;
    ensure!(guarded.stdout == format!("\"v\"\n\"'{HOSTILE}\"\n") && guarded.stderr.contains("--exact"), "{guarded:?}");
    let exact = at(host, &["sql", "--csv", "--exact", &select]).await?;
    ensure!(exact.stdout == format!("\"v\"\n\"{HOSTILE}\"\n") && exact.stderr.is_empty(), "{exact:?}");
    cluster.passed()
}

/// Commands, each of which reads the file that is named first.
const READERS: [(&str, &str); 8] = [
    // The reply has the present time.
    ("request.json", "telegraft call Try @$F --json | tr -d 0-9 | grep timeUs"),
    ("query.sql", "cat $F | telegraft sql --json"),
    ("host.toml", "telegraft config --config $F --json | grep -o 'from-the-file'"),
    ("host.toml", "cat $F | telegraft config --config - --json | grep -o 'from-the-file'"),
    ("token", "cat $F | telegraft whoami --token-file -"),
    ("key.pub", "telegraft signer add a $F; telegraft signer list; telegraft signer remove a"),
    ("key", "cat beacon.wasm | telegraft module sign - --signing-key $F | cksum"),
    ("scenario.toml", "telegraft module test beacon.wasm --scenario $F 2>&1 | grep -o 'unknown.*grüße'"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_as_windows_saves_them_give_the_results_of_the_clean_ones() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::BEACON).await?;
    let host = cluster.client(1)?;
    let folder = tempfile::tempdir()?;
    let write = |name: &str, bytes: &[u8]| fs::write(folder.path().join(name), bytes);
    let run = async |file: &str, line: &str| {
        let ran = shell(host, folder.path(), &format!("F={file}; {line}")).await?;
        ensure!(ran.code == 0, "{file}, {line}: {ran:?}");
        Ok(ran.stdout)
    };
    run("key", "telegraft signer keygen $F; telegraft token create ada --role admin > token").await?;
    write("beacon.wasm", telegraft_modules::BEACON)?;
    write("request.json", b"{\n\"steps\": []\n}\n")?;
    write("query.sql", "SELECT 'grüße\nzwei' -- a comment\nAS v\n".as_bytes())?;
    write("host.toml", b"cluster = \"from-the-file\"\n")?;
    write("scenario.toml", "\"grüße\" = 1\n".as_bytes())?;
    for (file, line) in READERS {
        let text = format!("\u{feff}{}", fs::read_to_string(folder.path().join(file))?.replace('\n', "\r\n"));
        let clean = run(file, line).await?;
        for form in [text.encode_utf16().flat_map(u16::to_le_bytes).collect(), text.into_bytes()] {
            write("saved", &form)?;
            ensure!(run("saved", line).await? == clean, "{line}");
        }
    }
    write("saved", b"SELECT\n'gr\xfc\xdfe'")?;
    let old = shell(host, folder.path(), "telegraft sql < saved").await?;
    ensure!(old.code == 2 && old.stderr.contains("line 2 is not valid UTF-8"), "{old:?}");
    cluster.passed()
}
