//! The alert rules and the dashboard's queries, in a real Prometheus that scrapes a real cluster. `make alerts-check`
//! runs these tests, because they need the programs `prometheus` and `promtool`.

use std::{collections::BTreeSet, fs, net::SocketAddr, path::Path, process::Stdio, time::Duration};

use serde_json::json;
use telegraft_conditions::{Severity, kinds};
use telegraft_proto::{
    beacon::{Emit, step::Action},
    v1::{LiveRead, LiveReads, events_client::EventsClient},
};
use telegraft_tests::{
    alarms,
    probe::{PROBE, Probe, QUERY},
    process,
    repository::in_repository,
};
use tokio::process::{Child, Command};

use super::{alert_rules::METRIC_ALERTS, *};

/// Pause between two questions to Prometheus.
const PAUSE: Duration = Duration::from_millis(250);

async fn promtool(arguments: &[&str], input: Stdio) -> Result<String> {
    let output = Command::new("promtool").args(arguments).stdin(input).output().await.context("promtool")?;
    ensure!(output.status.success(), "promtool {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// How Prometheus reaches the hosts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
}

/// The manual's configuration of Prometheus, with these targets instead of its examples.
fn documented_configuration(scheme: Scheme, targets: &[SocketAddr]) -> Result<String> {
    let page = fs::read_to_string(in_repository("docs/operating/monitoring.md"))?;
    let mut blocks = page.split("```yaml\n").skip(1).filter_map(|rest| Some(rest.split_once("```")?.0));
    let has_scheme = |block: &&str| block.contains("scheme: https") == (scheme == Scheme::Https);
    let block = blocks.find(has_scheme).context("the page has no such configuration")?;
    let examples = r#"["10.0.0.1:7402", "10.0.0.2:7402", "10.0.0.3:7402"]"#;
    ensure!(block.contains(examples), "other targets in\n{block}");
    let targets: Vec<String> = targets.iter().map(SocketAddr::to_string).collect();
    Ok(block.replace(examples, &format!("{targets:?}")))
}

/// A Prometheus with the shipped rules, whose alerts fire without their waiting times.
struct Prometheus {
    url: String,
    /// The alerts on other metrics than conditions that have not been seen firing.
    left: BTreeSet<String>,
    _process: Child,
}

impl Prometheus {
    /// Starts Prometheus in `folder`, with a configuration that has no section `global`.
    fn start(folder: &Path, configuration: &str) -> Result<Self> {
        let rules = fs::read_to_string(shipped("alerts.yml"))?;
        let at_once: Vec<&str> = rules.lines().filter(|line| !line.trim_start().starts_with("for:")).collect();
        fs::write(folder.join("alerts.yml"), at_once.join("\n"))?;
        let settings = format!("global: {{scrape_interval: 1s, evaluation_interval: 500ms}}\n{configuration}");
        fs::write(folder.join("prometheus.yml"), settings)?;
        let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut command = Command::new("prometheus");
        command.args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=series",
            &format!("--web.listen-address={address}"),
        ]);
        command.current_dir(folder).stderr(fs::File::create(folder.join("prometheus.log"))?).kill_on_drop(true);
        process::prepare(command.as_std_mut());
        let names = METRIC_ALERTS.iter().filter_map(|alert| alert.name.strip_prefix("Telegraft"));
        Ok(Self {
            url: format!("http://{address}"),
            left: names.map(str::to_owned).collect(),
            _process: command.spawn()?,
        })
    }

    /// Waits until a query has a result, or until it has none.
    async fn until(&self, query: &str, has_result: bool) -> Result<()> {
        until(query, 2 * PATIENCE, async || {
            let found = promtool(&["query", "instant", &self.url, query], Stdio::null()).await;
            if !found.as_ref().is_ok_and(|found| found.trim().is_empty() != has_result) {
                tokio::time::sleep(PAUSE).await;
                anyhow::bail!("{found:?}");
            }
            Ok(())
        })
        .await
    }

    /// Checks that the rules on other metrics with these names do not fire before the fault, and do after it.
    async fn fires(&mut self, names: &[&str], fault: impl AsyncFnOnce() -> Result<()>) -> Result<()> {
        let firing = |name| format!("ALERTS{{alertname=\"Telegraft{name}\",alertstate=\"firing\",kind=\"\"}}");
        for name in names {
            self.until(&firing(name), false).await?;
        }
        fault().await?;
        for name in names {
            self.until(&firing(name), true).await?;
            self.left.remove(*name);
        }
        Ok(())
    }
}

/// The disk of the hosts, with watermarks a little below its free space, and a file without a name that fills it.
struct Disk {
    filler: fs::File,
    free_alarm: u64,
    free_min: u64,
}

impl Disk {
    /// Distance between the watermarks, in bytes. Other programs use the disk too.
    const STEP: u64 = 1 << 30;

    fn of(folder: &Path) -> Result<Self> {
        let filler = tempfile::tempfile_in(folder)?;
        let free = Self::free(&filler)?;
        ensure!(free > 3 * Self::STEP, "this test needs 3 GiB of free space in {}", folder.display());
        Ok(Self { filler, free_alarm: free - Self::STEP, free_min: free - 2 * Self::STEP })
    }

    fn free(file: &fs::File) -> Result<u64> {
        let disk = nix::sys::statvfs::fstatvfs(file)?;
        Ok(disk.blocks_available() * disk.fragment_size())
    }

    fn fill_below(&self, watermark: u64) -> Result<()> {
        let missing = (Self::free(&self.filler)? + Self::STEP / 2).saturating_sub(watermark);
        Ok(nix::fcntl::posix_fallocate(&self.filler, 0, (self.filler.metadata()?.len() + missing).try_into()?)?)
    }
}

#[tokio::test]
#[ignore = "needs promtool: make alerts-check"]
async fn the_rules_pass_their_tests() -> Result<()> {
    promtool(&["check", "rules", "--lint-fatal", &shipped("alerts.yml").to_string_lossy()], Stdio::null()).await?;
    promtool(&["test", "rules", &shipped("alerts_test.yml").to_string_lossy()], Stdio::null()).await.map(drop)
}

#[tokio::test]
#[ignore = "needs promtool: make alerts-check"]
async fn each_kind_of_condition_fires_one_alert_unless_it_is_only_information() -> Result<()> {
    let mut tests = Vec::new();
    for kind in kinds::of_hosts() {
        let labels = format!(r#"job="telegraft",kind="{}",severity="{}""#, kind.name, kind.severity.name());
        let due_minute = kind.alert_after.as_secs().div_ceil(60);
        // The condition moves from one host to another, as a duty does.
        let series = [
            json!({"series": r#"up{job="telegraft",instance="a"}"#, "values": format!("1x{due_minute}")}),
            json!({"series": format!(r#"telegraft_condition{{instance="a",{labels}}}"#), "values": format!("1 0x{due_minute}")}),
            json!({"series": format!(r#"telegraft_condition{{instance="b",{labels}}}"#), "values": format!("0 2x{due_minute}")}),
        ];
        let count_of = |matchers: &str, count: u8| {
            let query = format!(r#"count(ALERTS{{alertstate="firing"{matchers}}}) or vector(0)"#);
            let samples = json!([{"labels": "{}", "value": count}]);
            json!({"expr": query, "eval_time": format!("{due_minute}m"), "exp_samples": samples})
        };
        let mut checks = vec![count_of("", u8::from(kind.severity > Severity::Info))];
        if kind.severity == Severity::Critical {
            checks.push(count_of(r#",severity="critical""#, 1));
        }
        tests.push(json!({"name": kind.name, "interval": "1m", "input_series": series, "promql_expr_test": checks}));
    }
    let file = tempfile::NamedTempFile::new()?;
    // YAML includes JSON.
    fs::write(&file, json!({"rule_files": [shipped("alerts.yml")], "tests": tests}).to_string())?;
    promtool(&["test", "rules", &file.path().to_string_lossy()], Stdio::null()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs prometheus and promtool: make alerts-check"]
async fn the_documented_configuration_scrapes_hosts_with_tls() -> Result<()> {
    for requires_access in [false, true] {
        let folder = tempfile::tempdir()?;
        let cluster = start_with_tls_folder(folder.path(), requires_access).await?;
        let configuration = documented_configuration(Scheme::Https, &[cluster.host(1)?.addresses().http])?;
        fs::copy(folder.path().join("certs/client-ca.pem"), folder.path().join("client-ca.pem"))?;
        let prometheus = Prometheus::start(folder.path(), &configuration)?;
        prometheus.until(r#"up{job="telegraft"} == 1 and on (instance) telegraft_condition"#, true).await?;
        prometheus.until(r#"ALERTS{alertname=~"TelegraftHostDown|TelegraftClusterDown"}"#, false).await?;
        cluster.passed()?;
    }
    Ok(())
}

/// Starts a cluster of one host whose three ports take only TLS. Its certificates are in `certs` below `folder`.
async fn start_with_tls_folder(folder: &Path, requires_access: bool) -> Result<Cluster> {
    let path = |name: &str| folder.join(name).to_string_lossy().into_owned();
    let certs = path("certs");
    let create = ["certs", "create", "--json", "--for-host", "a=127.0.0.1", "--for-client", "ada", "--folder", &certs];
    telegraft(&create).await?.json()?;
    let mut tables = format!("[tls]\nfolder = {:?}\n", path("certs/hosts/a"));
    let mut flags = vec![format!("--ca={}", path("certs/client-ca.pem"))];
    if requires_access {
        let token_file = path("admin.token");
        fs::write(&token_file, "the-admin-token-of-the-monitoring-tests")?;
        tables = format!(
            "{tables}require_client_cert = true\n[access]\nrequired = true\nadmin_token_file = {token_file:?}\n"
        );
        flags.push(format!("--cert={}", path("certs/clients/ada/client.pem")));
        flags.push(format!("--key={}", path("certs/clients/ada/client.key")));
        flags.push(format!("--token-file={token_file}"));
    }
    let mut cluster = Cluster::prepare(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    // `start_all` would call the host without TLS.
    cluster.host_mut(1)?.start()?;
    flags.push(format!("--host={}", cluster.host(1)?.addresses().client));
    let init: Vec<&str> = ["cluster", "init", "--json"].into_iter().chain(flags.iter().map(String::as_str)).collect();
    until("a cluster", PATIENCE, async || telegraft(&init).await?.json()).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs prometheus and promtool: make alerts-check"]
async fn every_panel_has_data_and_every_alert_is_fired_by_a_fault() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let backups = folder.path().join("backups");
    fs::create_dir(&backups)?;
    let tables = format!(
        "[raft]\nelection_min = \"500ms\"\nelection_max = \"1s\"\n[machine]\ndigest_interval = \"200ms\"\n\
         [backups]\nfolder = {backups:?}\ninterval = \"1s\"\n[clock]\nmax_offset = \"1h\"\n"
    );
    let disk = Disk::of(folder.path())?;
    let tables = tables + &format!("[disk]\nfree_alarm = {}\nfree_min = {}\n", disk.free_alarm, disk.free_min);
    let certs = folder.path().join("certs");
    let issuer = IssuerSite::start().await?;
    let tables = tables + &with_certificate(&certs, "365d").await? + &issuer.with_a_key().await;
    let mut cluster = start(&tables, telegraft_modules::KV).await?;
    let targets = cluster.ids().into_iter().map(|id| Ok(cluster.host(id)?.addresses().http));
    let configuration = documented_configuration(Scheme::Http, &targets.collect::<Result<Vec<_>>>()?)?;
    let mut prometheus = Prometheus::start(&cluster.folder()?, &configuration)?;
    put(&cluster, "a", 9_500).await?;
    prometheus.until("sum(up) == 3", true).await?;
    // This test's clients call without TLS, so the hosts accept that beside their certificate.
    prometheus.until(r#"ALERTS{alertname="TelegraftPlaintextAccepted"}"#, true).await?;
    prometheus.until(r#"ALERTS{alertname!="TelegraftPlaintextAccepted"}"#, false).await?;
    check_dashboard(&prometheus).await?;
    fs::write(folder.path().join("metrics"), get(&cluster, 1, "/metrics").await?.body)?;
    promtool(&["check", "metrics"], fs::File::open(folder.path().join("metrics"))?.into()).await?;

    let host = cluster.host(1)?;
    prometheus.fires(&["ClockOff"], async || host.set_clock(-60)).await?;
    host.set_clock(0)?;
    let limit = ["--json", "machine", "limits", "--set", "database_bytes=10KiB"];
    prometheus.fires(&["DatabaseNearLimit"], async || at(cluster.client(2)?, &limit).await?.json().map(drop)).await?;
    let lose_backups = async || {
        fs::rename(&backups, folder.path().join("gone"))?;
        until("a file in its place", PATIENCE, async || {
            let _ = fs::remove_dir_all(&backups);
            Ok(fs::write(&backups, "")?)
        })
        .await?;
        put(&cluster, "a", 1).await.map(drop)
    };
    prometheus.fires(&["BackupFailing"], lose_backups).await?;
    let lose_certificate = async || Ok(fs::remove_dir_all(certs.join("hosts/a"))?);
    prometheus.fires(&["TlsFilesBroken"], lose_certificate).await?;
    prometheus.fires(&["CertificateExpiring"], async || with_certificate(&certs, "10m").await.map(drop)).await?;
    break_logins(&cluster, &issuer, &mut prometheus).await?;
    park_an_alarm(&cluster, &mut prometheus).await?;
    stop_a_rollout(&cluster, &mut prometheus).await?;
    delay_a_live_read(&cluster, &mut prometheus).await?;
    let_calls_wait(&cluster, &mut prometheus).await?;
    break_hosts(&mut cluster, &mut prometheus).await?;
    prometheus.fires(&["DiskLow"], async || disk.fill_below(disk.free_alarm)).await?;
    prometheus.fires(&["DiskFull"], async || disk.fill_below(disk.free_min)).await?;
    prometheus.fires(&["ClusterDown"], async || cluster.kill(1)).await?;
    ensure!(prometheus.left.is_empty(), "no fault has fired {:?}", prometheus.left);
    cluster.passed()
}

async fn check_dashboard(prometheus: &Prometheus) -> Result<()> {
    let dashboard: Value = serde_json::from_str(&fs::read_to_string(shipped("dashboard.json"))?)?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    for target in panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten() {
        let query = target["expr"].as_str().context("no query")?.replace("$__rate_interval", "1m");
        prometheus
            .until(&query.replace("$job", "telegraft").replace("$instance", ".*").replace("$machine", ".*"), true)
            .await?;
    }
    Ok(())
}

/// Gives host 1 a domain for a while, and a CA that never answers.
async fn lack_a_certificate(cluster: &mut Cluster, prometheus: &mut Prometheus) -> Result<()> {
    let ca = std::net::TcpListener::bind("127.0.0.1:0")?;
    let keys = cluster.folder()?.join("secrets.key");
    fs::write(&keys, "ab".repeat(32))?;
    let usual = fs::read_to_string(cluster.host(1)?.config())?;
    let url = format!("https://{}", ca.local_addr()?);
    let with_domain =
        format!("{usual}\n[tls.acme]\nurl = {url:?}\ndomains = ['shop.test']\n[secrets]\nkey_file = {keys:?}\n");
    let mut restart = async |settings: &str| {
        fs::write(cluster.host(1)?.config(), settings)?;
        cluster.host_mut(1)?.terminate(PATIENCE)?;
        cluster.start_host(1).await?;
        cluster.wait_for_leader().await.map(drop)
    };
    prometheus.fires(&["RenewalFailing"], async || restart(&with_domain).await).await?;
    restart(&usual).await
}

async fn break_logins(cluster: &Cluster, issuer: &IssuerSite, prometheus: &mut Prometheus) -> Result<()> {
    let create = ["--json", "token", "create", "brief", "--role", "read", "--expires", "1s"];
    prometheus.fires(&["TokenExpiring"], async || at(cluster.client(1)?, &create).await?.json().map(drop)).await?;
    let break_keys = async || {
        issuer.serve("/keys", "<html>").await;
        Ok(())
    };
    prometheus.fires(&["IssuerFailing"], break_keys).await
}

async fn park_an_alarm(cluster: &Cluster, prometheus: &mut Prometheus) -> Result<()> {
    let module = cluster.folder()?.join("beacon.wasm");
    fs::write(&module, telegraft_modules::BEACON)?;
    let create = ["--json", "machine", "create", "beacon", "--module", &module.to_string_lossy()];
    at(cluster.client(1)?, &create).await?.json()?;
    let fail = async || {
        let failing = alarms::set("failing", 0, vec![alarms::step(Action::Trap(true))]);
        alarms::run(cluster.clients(), "beacon", vec![failing]).await?;
        alarms::park(cluster, "beacon").await.map(drop)
    };
    prometheus.fires(&["AlarmsParked"], fail).await?;
    lose_a_webhook(cluster, prometheus).await?;
    at(cluster.client(1)?, &["--json", "machine", "drop", "beacon", "--yes"]).await?.json()?;
    alarms::set_clocks_ahead(cluster, 0)
}

async fn stop_a_rollout(cluster: &Cluster, prometheus: &mut Prometheus) -> Result<()> {
    let module = cluster.folder()?.join("refused.wasm");
    fs::write(&module, Probe { init: "no statement", ..PROBE }.build()?)?;
    let start = ["--json", "module", "activate", &module.to_string_lossy(), "--machine", "main*", "--detach"];
    prometheus.fires(&["RolloutStopped"], async || at(cluster.client(1)?, &start).await?.json().map(drop)).await?;
    at(cluster.client(1)?, &["--json", "rollout", "cancel", "1"]).await?.json().map(drop)
}

/// Makes a read live that runs for seconds, until it has used up its steps.
async fn delay_a_live_read(cluster: &Cluster, prometheus: &mut Prometheus) -> Result<()> {
    let host = cluster.client(1)?;
    let module = cluster.folder()?.join("late.wasm");
    fs::write(&module, PROBE.build()?)?;
    at(host, &["--json", "machine", "create", "late", "--module", &module.to_string_lossy()]).await?.json()?;
    at(host, &["--json", "machine", "limits", "--machine", "late", "--set", "sql_steps=400000000"]).await?.json()?;
    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
    let reads = vec![LiveRead { method: QUERY.to_owned(), payload: endless.into(), ..Default::default() }];
    let asked = LiveReads { machine: "late".to_owned(), reads, ..Default::default() };
    let read = async || {
        let mut results = EventsClient::new(host.channel()).live(asked).await?.into_inner();
        results.message().await?.context("no result").map(drop)
    };
    prometheus.fires(&["LiveReadsLate"], read).await?;
    at(host, &["--json", "machine", "drop", "late", "--yes"]).await?.json().map(drop)
}

async fn let_calls_wait(cluster: &Cluster, prometheus: &mut Prometheus) -> Result<()> {
    let restored = calls::Restored::create(cluster).await?;
    prometheus.fires(&["CallsHeld"], async || restored.call().await).await?;
    // The condition holds too, and fires no second alert.
    prometheus.until(r#"telegraft_condition{kind="calls_held"} > 0 unless on (kind) ALERTS"#, true).await?;
    restored.json("machine calls release --machine v/1").await?;
    prometheus.fires(&["CallsStuck"], async || restored.let_time_pass()).await?;
    prometheus.fires(&["ResultsParked"], async || restored.park().await).await?;
    for number in 0..3 {
        restored.json(&format!("machine drop v/{number} --yes")).await?;
    }
    alarms::set_clocks_ahead(cluster, 0)
}

/// Lets the endpoint of a webhook be down for longer than the window of the machine `beacon` lasts.
async fn lose_a_webhook(cluster: &Cluster, prometheus: &mut Prometheus) -> Result<()> {
    for line in ["machine events --bytes 4KiB", "webhook create down http://127.0.0.1:1"] {
        let arguments: Vec<&str> = line.split(' ').chain(["--machine", "beacon", "--json"]).collect();
        at(cluster.client(1)?, &arguments).await?.json()?;
    }
    let emit = async |bytes| {
        let event = Action::Emit(Emit { topic: "t".into(), payload: vec![0; bytes].into() });
        alarms::run(cluster.clients(), "beacon", vec![alarms::step(event)]).await.map(drop)
    };
    prometheus.fires(&["WebhookFailing"], async || emit(1).await).await?;
    prometheus.fires(&["WebhookStopped"], async || emit(8 << 10).await).await
}

async fn break_hosts(cluster: &mut Cluster, prometheus: &mut Prometheus) -> Result<()> {
    let stall_leaders = async || {
        for _ in 0..7 {
            let leader = cluster.wait_for_leader().await?.id;
            cluster.host_mut(leader)?.pause()?;
            cluster.wait_for_leader().await?;
            cluster.host_mut(leader)?.resume()?;
        }
        Ok(())
    };
    prometheus.fires(&["FrequentElections"], stall_leaders).await?;
    lack_a_certificate(cluster, prometheus).await?;

    let database = cluster.host(3)?.data_dir().join("machines/1/machine.db");
    let stop = async || cluster.host_mut(3)?.terminate(PATIENCE).map(drop);
    prometheus.fires(&["HostDown", "PeerUnreachable"], stop).await?;
    prometheus.until(r#"ALERTS{alertname="TelegraftNoMargin",severity="error"}"#, true).await?;
    let damage = async || {
        fs::write(&database, vec![0xa5; usize::try_from(fs::metadata(&database)?.len())?])?;
        cluster.host_mut(3)?.simulate_disk()?;
        cluster.start_host(3).await
    };
    prometheus.fires(&["DataDamaged"], damage).await?;
    let disk = cluster.host(3)?.disk()?;
    prometheus.fires(&["Overdue"], async || Ok(disk.stall(telegraft_disk::Call::Sync, "log/")?)).await?;
    disk.resume()?;

    let tamper = async || {
        cluster.wait_until_applied().await?;
        cluster.host_mut(3)?.terminate(PATIENCE)?;
        // With valid checksums, so that the change is no damage.
        telegraft_sqlite::checksums::register();
        ensure!(rusqlite::Connection::open(&database)?.execute("UPDATE pairs SET version = version + 5", [])? == 1);
        cluster.start_host(3).await?;
        put(cluster, "a", 2).await.map(drop)
    };
    prometheus.fires(&["MachineHalted"], tamper).await?;

    prometheus.fires(&["LogsContradict"], async || put_back_an_old_copy(cluster).await).await?;

    // Its quarantined replica knows no leader.
    cluster.kill(3)?;
    prometheus.fires(&["NoLeader"], async || cluster.kill(2)).await?;
    let write = async || {
        for _ in 0..3 {
            ensure!(put_with(cluster.client(1)?, &[("grpc-timeout", "1S")]).await.is_err());
        }
        Ok(())
    };
    prometheus.fires(&["WritesFailing"], write).await
}

/// Starts host 3, which does not lead, with a copy of its data folder that lacks an entry that it has acknowledged.
async fn put_back_an_old_copy(cluster: &mut Cluster) -> Result<()> {
    let data = cluster.host(3)?.data_dir();
    let copy = cluster.folder()?.join("copy");
    cluster.host_mut(3)?.terminate(PATIENCE)?;
    ensure!(Command::new("cp").arg("-a").args([&data, &copy]).status().await?.success());
    cluster.start_host(3).await?;
    put(cluster, "a", 3).await?;
    let written = cluster.machine(1).await?.commit_index.max(cluster.machine(2).await?.commit_index);
    until("the acknowledgment", PATIENCE, async || {
        let peers = [cluster.machine(1).await?.peers, cluster.machine(2).await?.peers].concat();
        ensure!(peers.iter().any(|peer| peer.host_id == 3 && peer.match_index >= written));
        Ok(())
    })
    .await?;
    cluster.kill(3)?;
    fs::remove_dir_all(&data)?;
    fs::rename(copy, data)?;
    cluster.start_host(3).await
}
