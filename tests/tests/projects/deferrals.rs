//! Revisions that leave machines for later, and revisions that are canceled.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_proto::v1::{DeployProject, projects_client::ProjectsClient};
use telegraft_tests::{
    command::Ran,
    polling::{PATIENCE, until},
    probe::{PROBE, Probe},
};
use tonic::{Code, Request};

use super::{
    Desk,
    revisions::{create_blocked, listed, sql, until_blocked},
};
use crate::access::closed::{ADMIN, refused};

const FIRST: Probe = Probe { version: "1", ..PROBE };
const SECOND: Probe = Probe {
    version: "2",
    schema: 2,
    init: "CREATE TABLE added(mistaken)",
    downgrade: Some("DROP TABLE added"),
    ..PROBE
};

/// Three hosts, and a project whose machines have one replica each, so that they are away with their hosts.
struct Tenants {
    desk: Desk,
    /// The host of the machine `a`, and the machines on it.
    weak_host: u64,
    on_weak_host: Vec<String>,
    /// The host that gets the commands, and the machines on the two other hosts.
    operator_host: u64,
    others: Vec<String>,
}

impl Tenants {
    async fn deployed() -> Result<Self> {
        let desk = Desk::start_with(3, "[telemetry]\nlog_level = \"info\"").await?;
        write(&desk, FIRST)?;
        desk.deploy("").await?;
        let mut names = vec!["a".to_owned()];
        for number in 0..5 {
            names.push(format!("t/{number}"));
            desk.run(&format!("machine create t/{number} --replicas 1")).await?;
        }
        let weak_host = desk.0.host_of("a").await?;
        let mut tenants =
            Self { desk, weak_host, on_weak_host: Vec::new(), operator_host: weak_host % 3 + 1, others: Vec::new() };
        for name in names {
            let is_weak = tenants.desk.0.host_of(&name).await? == weak_host;
            if is_weak { tenants.on_weak_host.push(name) } else { tenants.others.push(name) }
        }
        ensure!(tenants.on_weak_host.len() >= 2 && !tenants.others.is_empty(), "{:?}", tenants.on_weak_host);
        Ok(tenants)
    }

    async fn run(&self, line: &str) -> Result<Ran> {
        self.desk.0.run(self.operator_host, ADMIN, line).await
    }

    async fn json(&self, line: &str) -> Result<Value> {
        self.desk.0.json(self.operator_host, ADMIN, line).await
    }

    async fn kill_weak_host(&mut self) -> Result<()> {
        self.desk.0.cluster.kill(self.weak_host)?;
        until("a leader of the directory", PATIENCE, async || self.json("machine list").await.map(drop)).await
    }

    fn start_weak_host(&mut self) -> Result<()> {
        self.desk.0.cluster.host_mut(self.weak_host)?.start()
    }

    async fn deploy_without_them(&self, flags: &str) -> Result<Value> {
        self.json(&format!("deploy FOLDER {flags} --defer {}", self.on_weak_host.join(","))).await
    }

    async fn until_active(&self, names: &[String], version: &str) -> Result<()> {
        until("the module on the machines", 2 * PATIENCE, async || {
            for name in names {
                let list = self.json(&format!("module list --machine {name}")).await?;
                let active = list["modules"].as_array().into_iter().flatten().find(|one| one["active"] == true);
                ensure!(active.is_some_and(|one| one["version"] == version), "{name}: {list}");
            }
            Ok(())
        })
        .await
    }

    /// Waits until the newest revision owes these machines, and returns the project's status.
    async fn until_owed(&self, names: &[String]) -> Result<Value> {
        until("the owed machines", 2 * PATIENCE, async || {
            let status = self.json("deploy FOLDER --status").await?;
            let owed: Vec<&Value> =
                status["owed"].as_array().context("no list")?.iter().map(|one| &one["machine"]).collect();
            ensure!(json!(owed) == json!(names), "{status}");
            Ok(status)
        })
        .await
    }

    async fn mode(&self, name: &str) -> Result<Value> {
        Ok(self.json(&format!("setting list --machine {name}")).await?["settings"][0]["value"].take())
    }

    /// The host that has last begun to drive a revision.
    fn last_driver(&self) -> Result<u64> {
        let mut lines = Vec::new();
        for id in self.desk.0.cluster.ids() {
            let output = self.desk.0.cluster.host(id)?.output()?;
            lines.extend(
                output.lines().filter(|line| line.contains("drives a revision")).map(|line| (line.to_owned(), id)),
            );
        }
        // Each line begins with its time.
        lines.into_iter().max().map(|(_, id)| id).context("no host has driven a revision")
    }
}

/// Writes a project with the machine `a` and the prefix `t/*`, whose setting is the module's version.
fn write(desk: &Desk, probe: Probe) -> Result<()> {
    let keys = format!("{{ module = 'a.wasm', replicas = 1, settings.mode = '{}' }}", probe.version);
    fs::write(desk.0.file("telegraft.toml"), format!("name = 'desk'\nmachines.a = {keys}\nmachines.'t/*' = {keys}"))?;
    Ok(fs::write(desk.0.file("a.wasm"), probe.build()?)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fix_reaches_deferred_machines_when_they_are_back_also_under_another_leader() -> Result<()> {
    let mut tenants = Tenants::deployed().await?;
    tenants.kill_weak_host().await?;
    write(&tenants.desk, SECOND)?;
    let advice = format!("--defer {}", tenants.on_weak_host.join(","));
    refused(&tenants.run("deploy FOLDER --allow-edited-migrations").await?, &["nothing was changed", &advice])?;
    let refusal: Value = serde_json::from_str(&tenants.run("deploy FOLDER --revision 1 --json").await?.stderr)?;
    let error = &refusal["error"];
    ensure!(error["code"] == "UNAVAILABLE" && error["unreachable"] == json!(tenants.on_weak_host), "{error}");
    let misspelled = format!("deploy FOLDER --allow-edited-migrations {advice} --defer t/none");
    refused(&tenants.run(&misspelled).await?, &["t/none cannot be deferred"])?;
    refused(&tenants.run("deploy FOLDER --defer t/*").await?, &["a prefix cannot be deferred"])?;
    // A client of an earlier release does not ask for the list of these machines.
    let mut request = Request::new(DeployProject {
        project: "desk".to_owned(),
        revision: 1,
        expected: 1,
        ..DeployProject::default()
    });
    request.metadata_mut().insert("authorization", format!("Bearer {ADMIN}").parse()?);
    let channel = tenants.desk.0.cluster.client(tenants.operator_host)?.channel();
    let mut events = ProjectsClient::new(channel).deploy(request).await?.into_inner();
    let status = loop {
        match events.message().await {
            Ok(event) => ensure!(event.is_some(), "the call has not failed"),
            Err(status) => break status,
        }
    };
    ensure!(status.code() == Code::Unavailable, "{status:?}");

    let deployed = tenants.deploy_without_them("--allow-edited-migrations").await?;
    ensure!(deployed["revision"] == 2 && deployed["owed"] == json!(tenants.on_weak_host), "{deployed}");
    tenants.until_active(&tenants.others, "2").await?;
    let repeated = tenants.deploy_without_them("--allow-edited-migrations").await?;
    ensure!(repeated["revision"] == 2 && repeated["owed"] == deployed["owed"], "{repeated}");
    let status = tenants.until_owed(&tenants.on_weak_host).await?;
    assert_eq!(listed(&status), ["2 deployment done", "1 deployment done"]);
    until("the warning", PATIENCE, async || {
        let shown = tenants.run("status").await?;
        ensure!(format!("{shown:?}").contains("revision 2 of the project desk has not reached a"), "{shown:?}");
        Ok(())
    })
    .await?;

    let leader = tenants.last_driver()?;
    tenants.desk.0.cluster.kill(leader)?;
    tenants.start_weak_host()?;
    tenants.operator_host = tenants.weak_host;
    tenants.until_active(&tenants.on_weak_host, "2").await?;
    tenants.desk.0.cluster.host_mut(leader)?.start()?;
    let status = tenants.until_owed(&[]).await?;
    ensure!(status["drift"]["steps"] == json!([]), "{status}");
    for name in &tenants.on_weak_host {
        assert_eq!(tenants.mode(name).await?, "2");
    }
    tenants.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_revision_takes_over_what_a_rollback_owes_and_makes_up_for_its_downgrade() -> Result<()> {
    let mut tenants = Tenants::deployed().await?;
    write(&tenants.desk, SECOND)?;
    tenants.json("deploy FOLDER --allow-edited-migrations").await?;
    tenants.kill_weak_host().await?;
    tenants.deploy_without_them("--rollback").await?;
    tenants.until_active(&tenants.others, "1").await?;

    // The correction has another migration with the same number.
    write(&tenants.desk, Probe { version: "3", schema: 2, init: "CREATE TABLE added(corrected)", ..PROBE })?;
    tenants.deploy_without_them("--allow-edited-migrations").await?;
    let status = tenants.until_owed(&tenants.on_weak_host).await?;
    ensure!(
        status["revisions"][1]["kind"] == "rollback" && status["revisions"][1]["owed"] == status["owed"],
        "{status}"
    );
    tenants.start_weak_host()?;
    tenants.until_owed(&[]).await?;
    tenants.until_active(&tenants.on_weak_host, "3").await?;
    for name in &tenants.on_weak_host {
        let machine = format!("--machine={name}");
        sql(&tenants.desk, tenants.weak_host, &[&machine, "--write", "INSERT INTO added VALUES (1)"]).await?;
        let selected = sql(&tenants.desk, tenants.weak_host, &[&machine, "SELECT * FROM added"]).await?;
        assert_eq!(selected["rows"], json!([{ "corrected": 1 }]));
    }
    tenants.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deferred_machine_that_refuses_its_migration_stays_owed_until_it_is_dropped_or_given_up() -> Result<()> {
    let tenants = Tenants::deployed().await?;
    // A hotfix has given two machines the table that the next migration creates.
    fs::write(tenants.desk.0.file("hotfix.wasm"), SECOND.build()?)?;
    for name in ["t/0", "t/1"] {
        tenants.json(&format!("module activate FOLDER/hotfix.wasm --machine {name} --allow-edited-migrations")).await?;
    }
    write(&tenants.desk, Probe { version: "3", schema: 3, ..SECOND })?;
    tenants.json("deploy FOLDER --allow-edited-migrations --defer t/0 --defer t/1").await?;
    until("the reasons", PATIENCE, async || {
        let owed = tenants.json("deploy FOLDER --status").await?["owed"].take();
        ensure!((0..2_usize).all(|place| owed[place]["why"].to_string().contains("already exists")), "{owed}");
        Ok(())
    })
    .await?;
    tenants.json("machine drop t/0 --yes").await?;
    tenants.until_owed(&["t/1".to_owned()]).await?;

    let given_up = tenants.json("deploy FOLDER --cancel").await?;
    ensure!(given_up["state"] == "done" && given_up["owed"][0]["machine"] == "t/1", "{given_up}");
    let status = tenants.until_owed(&[]).await?;
    ensure!(status["left_behind"] == json!(["t/1"]) && status["drift"]["steps"] != json!([]), "{status}");
    tenants.until_active(&["t/1".to_owned()], "2").await?;
    refused(&tenants.run("deploy FOLDER --allow-edited-migrations").await?, &["t/1 would refuse", "already exists"])?;
    tenants.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canceled_revision_names_its_changes_and_makes_way_for_a_rollback() -> Result<()> {
    let desk = Desk::start(3).await?;
    let (_, blocks) = create_blocked(&desk, "b").await?;
    let write = |probe: Probe, replicas: u32| {
        let first = format!("machines.a = {{ module = 'a.wasm', settings.mode = '{}' }}", probe.version);
        let second = format!("machines.b = {{ module = 'a.wasm', replicas = {replicas} }}");
        fs::write(desk.0.file("telegraft.toml"), format!("name = 'desk'\n{first}\n{second}"))?;
        anyhow::Ok(fs::write(desk.0.file("a.wasm"), probe.build()?)?)
    };
    write(FIRST, 1)?;
    desk.deploy("").await?;
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER --cancel").await?, &["revision 1 of desk has already ended"])?;

    write(Probe { version: "2", ..PROBE }, 3)?;
    let cancel = async {
        until_blocked(&desk).await?;
        // A step is announced before it is made.
        until("the new number of replicas", PATIENCE, async || {
            let list = desk.run("machine list b").await?;
            ensure!(list["machines"][0]["replicas"] == 3, "{list}");
            Ok(())
        })
        .await?;
        desk.0.run(2, ADMIN, "deploy FOLDER --cancel").await
    };
    let (waited, account) = tokio::try_join!(desk.0.run(1, ADMIN, "deploy FOLDER"), cancel)?;
    refused(&waited, &["revision 2 has ended", "has canceled it"])?;
    let parts = ["revision 2 is canceled", "stay:\n    a: set mode=2\n", "in full:\n    b: change to 3 replicas"];
    ensure!(account.code == 0 && parts.iter().all(|part| account.stdout.contains(part)), "{account:?}");
    let again = desk.run("deploy FOLDER --cancel").await?;
    ensure!(again["state"] == "canceled" && again["made"] == json!(["a: set mode=2"]), "{again}");
    desk.deploy("--rollback").await?;
    let status = desk.run("deploy FOLDER --status").await?;
    assert_eq!(listed(&status), ["3 rollback done", "2 deployment canceled", "1 deployment done"]);

    // The directory has the new number already, so no step is left for it. The revision must wait for the replicas
    // nevertheless.
    let unblock = async {
        until("the wait for the replicas", 2 * PATIENCE, async || {
            let status = desk.run("deploy FOLDER --status --revision 4").await?;
            ensure!(status["revisions"][0]["step"] == "b: wait for the replicas", "{status}");
            Ok(())
        })
        .await?;
        blocks.iter().try_for_each(fs::remove_file).context("unblocking")
    };
    tokio::try_join!(desk.deploy(""), unblock)?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_that_an_unfinished_revision_has_taken_over_are_reported_until_a_deployment_reaches_them() -> Result<()>
{
    let mut desk = Desk::start(3).await?;
    let (kept_host, _) = create_blocked(&desk, "b").await?;
    desk.run("machine create a --replicas 1").await?;
    let weak_host = desk.0.host_of("a").await?;
    ensure!(weak_host != kept_host, "both machines are on host {weak_host}");
    let write = |desk: &Desk, mode: u32, replicas: u32| {
        let first = format!("machines.a = {{ module = 'a.wasm', settings.mode = '{mode}' }}");
        let second = format!("machines.b = {{ module = 'a.wasm', replicas = {replicas} }}");
        fs::write(desk.0.file("telegraft.toml"), format!("name = 'desk'\n{first}\n{second}"))
    };
    fs::write(desk.0.file("a.wasm"), FIRST.build()?)?;
    write(&desk, 1, 1)?;
    desk.deploy("").await?;
    desk.0.cluster.kill(weak_host)?;
    write(&desk, 2, 1)?;
    until("the deferral", PATIENCE, async || desk.0.json(kept_host, ADMIN, "deploy FOLDER --defer a").await).await?;

    write(&desk, 2, 3)?;
    // The revision fails if the cluster knows that a host is down. Otherwise it waits for the blocked replicas.
    let cancel = until("the end of the revision", 2 * PATIENCE, async || {
        let status = desk.0.json(kept_host, ADMIN, "deploy FOLDER --status --revision 3").await?;
        if listed(&status) != ["3 deployment failed"] {
            desk.0.json(kept_host, ADMIN, "deploy FOLDER --cancel").await?;
        }
        Ok(())
    });
    tokio::try_join!(desk.0.run(kept_host, ADMIN, "deploy FOLDER --defer a"), cancel)?;
    let status = desk.0.json(kept_host, ADMIN, "deploy FOLDER --status").await?;
    ensure!(status["owed"] == json!([]) && status["left_behind"] == json!(["a"]), "{status}");
    until("the warning", PATIENCE, async || {
        let shown = desk.0.run(kept_host, ADMIN, "status").await?;
        ensure!(format!("{shown:?}").contains("the project desk has left a behind"), "{shown:?}");
        Ok(())
    })
    .await?;

    desk.0.cluster.host_mut(weak_host)?.start()?;
    write(&desk, 2, 1)?;
    until("a deployment", 2 * PATIENCE, async || desk.0.json(kept_host, ADMIN, "deploy FOLDER").await).await?;
    assert_eq!(desk.0.json(kept_host, ADMIN, "setting list --machine a").await?["settings"][0]["value"], "2");
    assert_eq!(desk.0.json(kept_host, ADMIN, "deploy FOLDER --status").await?["left_behind"], json!([]));
    desk.0.cluster.passed()
}
