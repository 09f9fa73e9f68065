//! Whole-cluster tests of many machines in one cluster: each has its own module, data and log.

use anyhow::{Result, ensure};
use serde_json::Value;
use telegraft_proto::{
    MACHINE_METADATA,
    kv::{PutRequest, kv_client::KvClient},
    v1::{CreateMachine, GetLimits, Role},
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    http,
    polling::{PATIENCE, until},
};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

/// Makes a call that must succeed, and returns its reply.
async fn call(cluster: &Cluster, id: u64, machine: &str, method: &str, request: &str) -> Result<Value> {
    let method = format!("kv.v1.Kv/{method}");
    Ok(at(cluster.client(id)?, &["--json", "call", &method, request, "--machine", machine]).await?.json()?["reply"]
        .clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_have_data_of_their_own_and_survive_a_restart() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let module = cluster.folder()?.join("kv.wasm");
    std::fs::write(&module, telegraft_modules::KV)?;
    let module = module.to_string_lossy().into_owned();
    for (id, name) in [(1, "red"), (2, "team/blue"), (3, "green")] {
        let created = at(cluster.client(id)?, &["--json", "machine", "create", name, "--module", &module]).await?;
        ensure!(created.code == 0, "{created:?}");
        let put =
            format!("{{\"key\": \"name\", \"value\": \"{}\"}}", ["cmVk", "Ymx1ZQ==", "Z3JlZW4="][id as usize - 1]);
        call(&cluster, id, name, "Put", &put).await?;
    }
    // The machine `main` has no module.
    until("a healthy service", PATIENCE, async || {
        let request = HealthCheckRequest { service: "kv.v1.Kv".to_owned() };
        let health = HealthClient::new(cluster.client(1)?.channel()).check(request).await?.into_inner();
        ensure!(health.status() == ServingStatus::Serving, "{health:?}");
        Ok(())
    })
    .await?;
    // Write through one host, and read on another.
    let read = async |cluster: &Cluster, id, name: &str| {
        let arguments = [
            "--json",
            "call",
            "kv.v1.Kv/Get",
            "{\"key\": \"name\"}",
            "--machine",
            name,
            "--consistency",
            "linearizable",
        ];
        anyhow::Ok(at(cluster.client(id)?, &arguments).await?.json()?["reply"]["value"].clone())
    };
    let expected = [("red", "cmVk"), ("team/blue", "Ymx1ZQ=="), ("green", "Z3JlZW4=")];
    for (name, value) in expected {
        ensure!(read(&cluster, 1, name).await? == value, "{name}");
    }

    for id in cluster.ids() {
        cluster.kill(id)?;
    }
    cluster.start_all().await?;
    for (name, value) in expected {
        let found = until("the value after the restart", PATIENCE, async || read(&cluster, 2, name).await).await?;
        ensure!(found == value, "{name}: {found}");
    }
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_are_listed_renamed_and_dropped() -> Result<()> {
    let cluster = Cluster::start().await?;
    let names = async |cluster: &Cluster, id, prefix: &str| {
        let list = at(cluster.client(id)?, &["--json", "machine", "list", prefix]).await?.json()?;
        let machines = list["machines"].as_array().cloned().unwrap_or_default();
        anyhow::Ok(
            machines.iter().filter_map(|machine| machine["name"].as_str().map(str::to_owned)).collect::<Vec<_>>(),
        )
    };
    for name in ["orders/2", "orders/1", "users"] {
        at(cluster.client(1)?, &["--json", "machine", "create", name]).await?.json()?;
    }
    ensure!(names(&cluster, 1, "").await? == ["main", "orders/1", "orders/2", "users"]);
    ensure!(names(&cluster, 1, "orders/").await? == ["orders/1", "orders/2"]);
    let twice = at(cluster.client(1)?, &["--json", "machine", "create", "users"]).await?;
    ensure!(twice.code == 1 && twice.stderr.contains("already"), "{twice:?}");
    let bad = at(cluster.client(1)?, &["--json", "machine", "create", "No Good"]).await?;
    ensure!(bad.code == 1 && bad.stderr.contains("lowercase letters"), "{bad:?}");

    at(cluster.client(1)?, &["--json", "machine", "rename", "users", "people"]).await?.json()?;
    // Every host uses the new name.
    until("the new name in each host's status", PATIENCE, async || {
        for id in [1, 2, 3] {
            let ran = at(cluster.client(id)?, &["--json", "status", "--machine", "people"]).await?;
            ensure!(ran.code == 0 && !ran.stdout.contains("users"), "{ran:?}");
        }
        Ok(())
    })
    .await?;
    let unknown = at(cluster.client(1)?, &["--json", "machine", "limits", "--machine", "peple"]).await?;
    ensure!(unknown.code == 1 && unknown.stderr.contains("did you mean people?"), "{unknown:?}");
    let kept = at(cluster.client(1)?, &["--json", "machine", "drop", "people"]).await?;
    ensure!(kept.code == 1 && kept.stderr.contains("--yes"), "it was dropped without a confirmation: {kept:?}");
    at(cluster.client(1)?, &["--json", "machine", "drop", "people", "--yes"]).await?.json()?;
    let main = at(cluster.client(1)?, &["--json", "machine", "drop", "main", "--yes"]).await?;
    ensure!(main.code == 1, "{main:?}");
    until("the machine to be gone from every host", PATIENCE, async || {
        for id in [1, 2, 3] {
            ensure!(names(&cluster, id, "p").await?.is_empty(), "host {id} lists it");
            let folders = std::fs::read_dir(cluster.host(id)?.data_dir().join("machines"))?.count();
            ensure!(folders == 3, "host {id} has the data of {folders} machines");
        }
        Ok(())
    })
    .await?;
    cluster.passed()
}

/// With room for two open databases, six machines take turns: every write and read succeeds, also after a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_machines_than_may_be_open_take_turns() -> Result<()> {
    let plan = Plan { tables: "[machine]\nopen_max = 2\n".to_owned(), ..Plan::default() };
    let mut cluster = Cluster::start_with(plan).await?;
    let module = cluster.folder()?.join("kv.wasm");
    std::fs::write(&module, telegraft_modules::KV)?;
    let module = module.to_string_lossy().into_owned();
    let names = ["a", "b", "c", "d", "e"];
    for name in names {
        at(cluster.client(1)?, &["--json", "machine", "create", name, "--module", &module]).await?.json()?;
    }
    let open = async |cluster: &Cluster, id| {
        let page = http::get(cluster.host(id)?.addresses().http, "/metrics").await?.body;
        let line = page.lines().find_map(|line| line.strip_prefix("telegraft_machines_open "));
        anyhow::Ok(line.and_then(|count| count.parse::<usize>().ok()))
    };
    for round in 0..4 {
        let put = format!("{{\"key\": \"k{round}\", \"value\": \"\"}}");
        let write = |number: usize| call(&cluster, round % 3 + 1, names[number], "Put", &put);
        tokio::try_join!(write(0), write(1), write(2), write(3), write(4))?;
        for id in cluster.ids() {
            let open = open(&cluster, id).await?;
            ensure!(open.is_some_and(|open| open <= 2), "host {id} has {open:?} machines open");
        }
    }
    for id in cluster.ids() {
        cluster.kill(id)?;
    }
    cluster.start_all().await?;
    for name in names {
        for round in 0..4 {
            let get = format!("{{\"key\": \"k{round}\"}}");
            until("a read after the restart", PATIENCE, async || call(&cluster, 3, name, "Get", &get).await).await?;
        }
    }
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_is_created_like_another_one() -> Result<()> {
    let cluster = Cluster::start().await?;
    let module = cluster.folder()?.join("kv.wasm");
    std::fs::write(&module, telegraft_modules::KV)?;
    let run = async |arguments: &[&str]| at(cluster.client(1)?, &[&["--json"], arguments].concat()).await;
    run(&["machine", "create", "first", "--module", &module.to_string_lossy()]).await?.json()?;
    run(&["machine", "limits", "--set", "rows=77", "--machine", "first"]).await?.json()?;
    call(&cluster, 1, "first", "Put", "{\"key\": \"name\", \"value\": \"cmVk\"}").await?;

    run(&["machine", "create", "second", "--from", "first"]).await?.json()?;
    ensure!(call(&cluster, 2, "second", "Get", "{\"key\": \"name\"}").await.is_err(), "it has the other's data");
    call(&cluster, 2, "second", "Put", "{\"key\": \"name\", \"value\": \"Ymx1ZQ==\"}").await?;
    let limits = run(&["machine", "limits", "--machine", "second"]).await?.json()?;
    ensure!(limits.to_string().contains("77"), "{limits}");

    let unknown = run(&["machine", "create", "third", "--from", "frist"]).await?;
    ensure!(unknown.code == 1 && unknown.stderr.contains("did you mean first?"), "{unknown:?}");
    let bad = run(&["call", "kv.v1.Kv/Get", "{}", "--machine", "First"]).await?;
    ensure!(bad.stderr.contains("INVALID_ARGUMENT") && bad.stderr.contains("lowercase letters"), "{bad:?}");
    let machines = run(&["machine", "list", "third"]).await?.json()?;
    ensure!(machines["machines"].as_array().is_some_and(Vec::is_empty), "{machines}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_machines_get_the_default_limits_of_the_cluster() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let module = cluster.folder()?.join("kv.wasm");
    std::fs::write(&module, telegraft_modules::KV)?;
    let module = module.to_string_lossy();
    let run = async |cluster: &Cluster, line: &str| {
        at(cluster.client(2)?, &["--json"].into_iter().chain(line.split(' ')).collect::<Vec<_>>()).await?.json()
    };
    run(&cluster, &format!("machine create before --module {module}")).await?;
    run(&cluster, "machine limits --defaults --set rows=77").await?;
    run(&cluster, "machine limits --defaults --set fuel=123456789").await?;
    cluster.kill(2)?;
    cluster.start_host(2).await?;
    run(&cluster, "machine create empty").await?;
    run(&cluster, "machine create single --replicas 1").await?;
    run(&cluster, "machine create copy --from before").await?;
    run(&cluster, &format!("module activate {module}")).await?;
    for (which, has_defaults) in
        [("--defaults", true), ("--machine empty", true), ("--machine single", true), ("--machine main", true)]
            .into_iter()
            .chain([("--machine before", false), ("--machine copy", false)])
    {
        let limits = &run(&cluster, &format!("machine limits {which}")).await?["limits"];
        ensure!([limits["rows"] == 77, limits["fuel"] == 123_456_789] == [has_defaults; 2], "{which}: {limits}");
    }
    let audit = at(cluster.client(2)?, &["audit"]).await?.stdout;
    ensure!(audit.contains("cluster.limits") && audit.contains("rows=77"), "{audit}");
    cluster.passed()
}

/// Whether one of the files in a folder has these bytes.
fn folder_has(folder: &std::path::Path, bytes: &[u8]) -> Result<bool> {
    for file in std::fs::read_dir(folder)? {
        let path = file?.path();
        if path.is_file() && std::fs::read(path)?.windows(bytes.len()).any(|found| found == bytes) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_module_is_stored_once_for_all_machines() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let module = cluster.folder()?.join("kv.wasm");
    std::fs::write(&module, telegraft_modules::KV)?;
    let put = "{\"key\": \"name\", \"value\": \"cmVk\"}";
    for name in ["a", "b"] {
        let create = ["machine", "create", name, "--module", &*module.to_string_lossy()];
        let created = at(cluster.client(1)?, &create).await?;
        ensure!(created.code == 0, "{created:?}");
        call(&cluster, 1, name, "Put", put).await?;
    }
    cluster.wait_for_agreement().await?;
    let part = telegraft_modules::KV.get(5_000..5_040).unwrap_or_default();
    for id in cluster.ids() {
        cluster.kill(id)?;
        let data = cluster.host(id)?.data_dir();
        for machine in std::fs::read_dir(data.join("machines"))? {
            let machine = machine?.path();
            ensure!(!folder_has(&machine, part)?, "{} has the module as well", machine.display());
        }
        // The compiled module is only a cache.
        std::fs::remove_dir_all(data.join("modules"))?;
    }
    cluster.start_all().await?;
    until("the machines to answer again", PATIENCE, async || call(&cluster, 2, "b", "Put", put).await).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_was_restarted_gets_its_share_of_the_leaders() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    for number in 0..24 {
        let name = format!("m{number}");
        cluster.client(1)?.machines().create(CreateMachine { name: name.clone(), ..CreateMachine::default() }).await?;
        // Another host may not have applied the creation yet.
        cluster.client(2)?.machines().limits(GetLimits { machine: name }).await?;
    }
    cluster.host_mut(3)?.terminate(PATIENCE)?;
    cluster.start_host(3).await?;
    until("host 3 to lead machines again", PATIENCE, async || {
        let machines = cluster.client(3)?.status(false).await?.machines;
        let led = machines.iter().filter(|machine| machine.role() == Role::Leader).count();
        ensure!(led >= 4, "it leads {led}");
        Ok(())
    })
    .await?;
    let status = at(cluster.client(1)?, &["status"]).await?;
    ensure!(status.stdout.contains("25 machines: host 1 leads"), "{status:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_leads_all_busy_machines_hands_some_over() -> Result<()> {
    let cluster = Cluster::start().await?;
    let module = cluster.folder()?.join("kv.wasm");
    std::fs::write(&module, telegraft_modules::KV)?;
    // With the directory and `main`, these are too few to be spread by their number.
    let names = ["a", "b"];
    for name in names {
        let run = async |arguments: &[&str]| at(cluster.client(1)?, &[&["--json"], arguments].concat()).await?.json();
        run(&["machine", "create", name, "--module", &module.to_string_lossy()]).await?;
        run(&["cluster", "transfer-leader", "--to", "1", "--machine", name]).await?;
    }
    let host = cluster.client(1)?;
    let leaders = async || {
        let machines = host.status(false).await?.machines.into_iter().filter(|one| names.contains(&&*one.machine));
        anyhow::Ok(machines.map(|machine| machine.leader_id).collect::<Vec<_>>())
    };
    ensure!(leaders().await? == [1, 1]);
    let mut load = tokio::task::JoinSet::<Result<()>>::new();
    for name in names.repeat(16) {
        let mut kv = KvClient::new(host.channel());
        load.spawn(async move {
            loop {
                let mut request = tonic::Request::new(PutRequest { key: "key".into(), ..PutRequest::default() });
                request.metadata_mut().insert(MACHINE_METADATA, name.parse()?);
                kv.put(request).await?;
            }
        });
    }
    let spread = until("host 1 to hand a machine over", PATIENCE * 2, async || {
        ensure!(leaders().await?.iter().any(|leader| *leader > 1));
        Ok(())
    });
    tokio::select! {
        Some(failed) = load.join_next() => failed??,
        spread = spread => spread?,
    }
    load.shutdown().await;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_idle_machines_than_are_woken_at_once_get_new_leaders_and_catch_up_after_a_partition() -> Result<()> {
    const MACHINES: usize = 450;
    let cluster = Cluster::start_with(Plan { network: true, ..Plan::default() }).await?;
    let mut creators = tokio::task::JoinSet::new();
    for creator in 0..10 {
        let mut machines = cluster.client(1)?.machines();
        creators.spawn(async move {
            for name in (0..MACHINES / 10).map(|number| format!("m{creator}/{number}")) {
                machines.create(CreateMachine { name, ..CreateMachine::default() }).await?;
            }
            anyhow::Ok(())
        });
    }
    creators.join_all().await.into_iter().collect::<Result<()>>()?;
    // The hosts' replicas; they are all led, and quiescent.
    let idle = async |id| {
        let metrics = http::get(cluster.host(id)?.addresses().http, "/metrics").await?.body;
        ensure!(metrics.contains(&format!("telegraft_machines_quiescent {}\n", MACHINES + 1)), "host {id} is awake");
        anyhow::Ok(cluster.client(id)?.status(false).await?.machines)
    };
    let before = until("host 3 to be idle", PATIENCE, async || idle(3).await).await?;
    ensure!(before.iter().filter(|machine| machine.leader_id == 3).count() > 70);

    // No machine gets a call.
    cluster.cut([(1, 3), (3, 1), (2, 3), (3, 2)])?;
    until("the others to lead all machines", PATIENCE, async || {
        let left = idle(1).await?.iter().filter(|machine| ![1, 2].contains(&machine.leader_id)).count();
        ensure!(left == 0, "{left} are left");
        Ok(())
    })
    .await?;
    until("host 3 to know that it has no leaders", PATIENCE, async || {
        let metrics = http::get(cluster.host(3)?.addresses().http, "/metrics").await?.body;
        ensure!(metrics.contains(&format!("telegraft_machines_without_leader {}\n", MACHINES + 1)), "it has some");
        Ok(())
    })
    .await?;

    cluster.heal()?;
    until("host 3 to have all entries", PATIENCE, async || {
        let theirs = cluster.client(1)?.status(false).await?;
        let own = cluster.client(3)?.status(false).await?;
        let behind =
            theirs.machines.iter().zip(&own.machines).filter(|(theirs, own)| theirs.last_index > own.last_index);
        ensure!(behind.count() == 0);
        Ok(())
    })
    .await?;
    cluster.passed()
}
