//! What operators see of modules' calls that wait, and how they release, retry and cancel them
//! (docs/operating/outgoing-calls.md).

use serde_json::json;
use telegraft_tests::{alarms::set_clocks_ahead, command::Ran};
use tokio::net::TcpSocket;

use super::*;

/// How far the clocks are set ahead to make calls old, in seconds.
const LATER_S: u64 = 1_200;

/// Two restored machines with the module `teller`, `v/1` and `v/2`, and a server that is down.
pub struct Restored<'a> {
    cluster: &'a Cluster,
    url: String,
    /// It has the port, and does not listen.
    _socket: TcpSocket,
}

impl<'a> Restored<'a> {
    pub async fn create(cluster: &'a Cluster) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind("127.0.0.1:0".parse()?)?;
        let this = Self { cluster, url: format!("http://{}", socket.local_addr()?), _socket: socket };
        std::fs::write(cluster.folder()?.join("teller.wasm"), telegraft_modules::TELLER)?;
        this.json("machine create v/0 --module FOLDER/teller.wasm").await?;
        this.json("destination allow URL --machine v/*").await?;
        this.json("backup FOLDER/v.tar --machine v/0").await?;
        this.says("restore FOLDER/v.tar --into v/1", 0, &["v/1 is held", "calls release --machine v/1"]).await?;
        // Two hosts have no replica of this one.
        let restored = this.json("restore FOLDER/v.tar --into v/2 --replicas 1").await?;
        ensure!(restored["held"] == true && restored["release"] == "telegraft machine calls release --machine v/2");
        Ok(this)
    }

    /// Runs a command. Its arguments are separated by spaces.
    async fn run(&self, line: &str) -> Result<Ran> {
        let line = line.replace("FOLDER", &self.cluster.folder()?.to_string_lossy()).replace("URL", &self.url);
        at(self.cluster.client(1)?, &line.split(' ').collect::<Vec<_>>()).await
    }

    pub async fn json(&self, line: &str) -> Result<Value> {
        self.run(&format!("{line} --json")).await?.json()
    }

    async fn says(&self, line: &str, code: i32, words: &[&str]) -> Result<()> {
        let ran = self.run(line).await?;
        let has = |word: &&str| ran.stdout.contains(word) || ran.stderr.contains(word);
        ensure!(ran.code == code && words.iter().all(has), "expected {words:?} of `{line}`: {ran:?}");
        Ok(())
    }

    async fn until_it_says(&self, line: &str, code: i32, words: &[&str]) -> Result<()> {
        until(line, PATIENCE, async || self.says(line, code, words).await).await
    }

    /// Makes one call in `v/1`.
    pub async fn call(&self) -> Result<()> {
        let request = r#"{"url":"URL/pay?private","body":"G1sybQ==","headers":[{"name":"a","value":"b"}]}"#;
        self.json(&format!("call Request {request} --machine v/1")).await.map(drop)
    }

    pub fn let_time_pass(&self) -> Result<()> {
        set_clocks_ahead(self.cluster, LATER_S)
    }

    /// Cancels that call, and lets its handler fail until the result is parked.
    pub async fn park(&self) -> Result<()> {
        self.json(r#"call Switch {"failHandlers":true} --machine v/1"#).await?;
        self.json("machine calls cancel 1 --machine v/1").await?;
        until("a parked result", PATIENCE, async || {
            let call = self.json("machine calls show 1 --machine v/1").await?;
            let failures = call["failures"].as_u64().context("no failures")?;
            set_clocks_ahead(self.cluster, LATER_S + (1 << failures) - 1)?;
            ensure!(call["state"] == "parked", "{call}");
            Ok(())
        })
        .await
    }

    /// Waits until these metrics of host 1 have these values.
    async fn until_measured(&self, expected: [(&str, u32); 3]) -> Result<()> {
        until("the metrics", PATIENCE, async || {
            let page = get(self.cluster, 1, "/metrics").await?.body;
            for (name, expected) in expected {
                let found = value(&page, &format!("telegraft_{name}"))?;
                ensure!(found.total_cmp(&expected.into()).is_eq(), "{name} is {found}");
            }
            Ok(())
        })
        .await
    }
}

async fn a_release_waits_for_what_pending_calls_need(them: &Restored<'_>) -> Result<()> {
    them.json("restore FOLDER/v.tar --into copy --replicas 1").await?;
    them.json("destination allow URL --machine copy").await?;
    // The call that needs a secret is on the second page.
    them.json(r#"call Request {"url":"URL","repeats":999,"withoutCallback":true} --machine copy"#).await?;
    them.json(r#"call Request {"url":"URL","headers":[{"name":"a","secret":"pay"}]} --machine copy"#).await?;
    let release = "machine calls release --machine copy";
    let secret = r#"copy has no secret "pay""#;
    them.says(release, 1, &[secret, "cancel --pending --machine copy"]).await?;
    them.json("destination remove URL --machine copy").await?;
    them.says(release, 1, &[secret, &format!("destination allow '{}' --machine copy", them.url)]).await?;
    them.says("destination list --machine copy", 0, &["no destinations", "destinations.loopback"]).await?;
    them.says("machine calls --machine copy --limit 1", 0, &["1,001 pending", "copy is held"]).await?;
    them.json("machine calls cancel --pending --yes --machine copy").await?;
    them.says(release, 0, &["released copy"]).await?;
    them.json("machine drop copy --yes").await.map(drop)
}

async fn held_machines_are_shown_and_released_together(them: &Restored<'_>) -> Result<()> {
    them.call().await?;
    them.json(r#"call Request {"url":"URL","repeats":1199,"withoutCallback":true} --machine v/2"#).await?;
    them.until_it_says("status", 0, &["note: v/1, host", "(1200 pending)", "calls release --machine v/2"]).await?;
    them.until_it_says("machine calls --machine v/1", 0, &["POST /pay?private", "1 pending", "v/1 is held"]).await?;
    let held = r#"machine_held{machine="v/1"}"#;
    them.until_measured([(held, 1), ("machines_with_stuck_calls", 0), ("module_requests_total", 0)]).await?;
    let listed = them.json("machine calls --machine *").await?;
    let short =
        listed["machines"].as_array().context("no list")?.iter().map(|one| json!([one["machine"], one["held"]]));
    ensure!(short.collect::<Value>() == json!([["v/1", true], ["v/2", true]]), "{listed}");

    them.says("machine calls release --machine v/*", 1, &["--yes", "v/1, v/2"]).await?;
    them.says("machine calls release --machine w* --yes", 1, &["no machine matches"]).await?;
    let done = them.json("machine calls release --machine * --yes").await?;
    ensure!(done["released"][1]["pending"] == 1_200 && done["released"][2].is_null(), "{done}");
    them.until_it_says("machine calls release --machine v/1", 0, &["nothing is held"]).await
}

async fn stuck_calls_are_shown_retried_and_canceled(them: &Restored<'_>) -> Result<()> {
    let failed = format!("(POST {}/pay) has failed in attempt 1: ", them.url);
    them.until_it_says("machine calls show 1 --machine v/1", 0, &["header        a: b", "last failure"]).await?;
    ensure!(!them.run("machine calls show 1 --machine v/1").await?.stdout.contains('\u{1b}'));
    them.let_time_pass()?;
    them.until_it_says("status", 0, &["it is stuck: `telegraft machine calls --machine v/1`"]).await?;
    let listed = them.json("machine calls --machine v/2 --pending --limit 1100").await?;
    ensure!(listed["calls"][1_099]["id"] == 1_100 && listed["truncated"] == true);
    ensure!(them.json("machine calls retry --pending --machine v/2").await?["changed"] == 1_200);
    for (line, code, words) in [
        ("cancel --pending --machine v/2", 1, "--yes"),
        ("cancel --pending --yes --destination bank --machine v/2", 0, "no such call is pending"),
        ("--destination bank cancel --pending --yes --machine v/2", 2, "after the subcommand"),
        ("cancel --pending --yes --machine v/*", 2, "one machine"),
        ("retry 1 --machine v/*", 2, "one machine"),
        ("retry 7 --machine v/1", 1, "has no call 7"),
        ("cancel --pending --yes --destination URL/pay --machine v/2", 1, "without a path"),
        ("--destination 127.0.0.1:1 --machine v/2", 1, "with its scheme"),
        ("cancel --pending --yes --destination URL/ --machine v/2", 0, "canceled 1,200 calls"),
    ] {
        them.says(&format!("machine calls {line}"), code, &[words]).await?;
    }
    let pending = r#"module_calls_pending{machine="v/1"}"#;
    them.until_measured([(pending, 1), ("machines_with_stuck_calls", 1), ("machines_with_held_calls", 0)]).await?;
    // Lines are limited for each second, so some may be missing.
    until("the lines of failed calls", PATIENCE, async || {
        them.json(r#"call Request {"url":"URL/pay?private","attempts":1} --machine v/0"#).await?;
        them.json(r#"call Transfer {"to":"nobody"} --machine v/0"#).await?;
        them.json(r#"call Call {"machine":"v/2","method":"a.B/C","withoutCallback":true} --machine v/0"#).await?;
        let rejected = "(a.B/C of the machine v/2) is rejected with UNIMPLEMENTED";
        let words = [&*failed, "has failed for good: there is no machine nobody", rejected];
        them.says("logs --machine v/0", 0, &words).await
    })
    .await?;
    for (url, shown) in [("undefined/pay?private", r#""undefined/pay""#), ("http://u:private@a", r#""http://""#)] {
        them.says(&format!(r#"call Request {{"url":"{url}"}} --machine v/0"#), 1, &["its URL must begin"]).await?;
        them.until_it_says("logs --machine v/0", 0, &[&format!("is not valid begins with {shown}")]).await?;
    }
    Ok(())
}

async fn parked_results_are_a_problem_until_they_are_retried(them: &Restored<'_>) -> Result<()> {
    them.park().await?;
    them.until_it_says("status", 1, &["other machines have problems: v/1", "calls --parked --machine v/1"]).await?;
    let parked = r#"module_results_parked{machine="v/1"}"#;
    them.until_measured([(parked, 1), ("machines_with_parked_results", 1), ("machines_calls_pending", 0)]).await?;
    them.says("machine calls show 1 --machine v/1", 0, &["CANCELLED; the call may have arrived", "10 attempts"])
        .await?;
    them.json("call Switch {} --machine v/1").await?;
    let words = ["v/1:\n  made 1 result due now", "(v/0, v/2):\n  no such result is parked"];
    them.says("machine calls retry --parked --machine v/*", 0, &words).await?;
    them.until_it_says("machine calls --machine v/1", 0, &["no calls"]).await?;
    them.until_it_says("status", 0, &[]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_find_release_retry_and_cancel_calls_that_wait() -> Result<()> {
    let cluster = start("[clock]\nmax_offset = \"1h\"\n", telegraft_modules::KV).await?;
    let them = Restored::create(&cluster).await?;
    a_release_waits_for_what_pending_calls_need(&them).await?;
    held_machines_are_shown_and_released_together(&them).await?;
    stuck_calls_are_shown_retried_and_canceled(&them).await?;
    parked_results_are_a_problem_until_they_are_retried(&them).await?;
    cluster.passed()
}
