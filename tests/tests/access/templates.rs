//! Templates, and the machines that first writes create (docs/operating/templates.md). One cluster serves all checks.
//! The machines of `t/*` have one replica, so two of three hosts must forward a first write.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use serde_json::{Value, json};
use telegraft_proto::{
    MACHINE_METADATA,
    teller::{DepositRequest, TotalsRequest, teller_client::TellerClient},
    v1::{LocateMachine, WriteCall, telegraft_client::TelegraftClient},
};
use telegraft_tests::{
    client::reason,
    polling::{PATIENCE, until},
    probe::{PROBE, Probe, RUN},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
};
use tonic::{Code, Request, Status};

use super::closed::{ADMIN, Closed, refused, with_token};

const DEPOSIT: &str = "teller.v1.Teller/Deposit";

fn deposit(machine: &str) -> WriteCall {
    let payload = DepositRequest { amount: 1 }.encode_to_vec().into();
    WriteCall { machine: machine.into(), method: DEPOSIT.into(), payload, ..WriteCall::default() }
}

fn patient<T>(token: &str, machine: &str, message: T) -> Result<Request<T>> {
    let mut request = with_token(token, message)?;
    request.set_timeout(PATIENCE);
    request.metadata_mut().insert(MACHINE_METADATA, machine.parse()?);
    Ok(request)
}

/// One attempt of a write by `ClientRequest`.
async fn write(closed: &Closed, host: u64, token: &str, call: WriteCall) -> Result<Result<(), Status>> {
    let request = patient(token, &call.machine.clone(), call)?;
    Ok(TelegraftClient::new(closed.cluster.client(host)?.channel()).client_request(request).await.map(drop))
}

/// Calls a method of the teller with Connect and JSON. Returns the whole response.
async fn post(closed: &Closed, host: u64, token: &str, machine: &str, method: &str, body: &str) -> Result<String> {
    let address = closed.cluster.client(host)?.address();
    let request = format!(
        "POST /teller.v1.Teller/{method} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\nauthorization: Bearer {token}\r\n\
         {MACHINE_METADATA}: {machine}\r\nconnect-timeout-ms: 30000\r\ncontent-type: application/json\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = TcpStream::connect(address).await?;
    let mut response = String::new();
    stream.write_all(request.as_bytes()).await?;
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

async fn balance(closed: &Closed, machine: &str) -> Result<Value> {
    let line = format!("call GetTotals --consistency linearizable --machine {machine}");
    Ok(closed.json(1, ADMIN, &line).await?["reply"]["balance"].clone())
}

/// A machine's limits `rows` and `fuel`.
async fn limits(closed: &Closed, machine: &str) -> Result<Value> {
    let shown = closed.json(1, ADMIN, &format!("machine limits --machine {machine}")).await?;
    Ok(json!([shown["limits"]["rows"], shown["limits"]["fuel"]]))
}

async fn count(closed: &Closed, prefix: &str) -> Result<Value> {
    Ok(closed.json(2, ADMIN, &format!("template show {prefix}")).await?["machine_count"].clone())
}

async fn a_wrong_template_is_refused(closed: &Closed) -> Result<()> {
    for (line, words) in [
        ("set t --limit rows=5", "PREFIX*"),
        ("set t/* --limit row=5", "no limit"),
        ("set t/* --limit rows=5 --unset-limit rows", "both"),
        ("set t/* --create-on-write", "--quota"),
        ("set t/* --quota 3", "--create-on-write"),
        ("set t/* --create-on-write --quota 3", "--module"),
        ("set t/* --module FOLDER/teller.wasm --limit module_bytes=1KiB", "module_bytes"),
        ("show t/*", "no template"),
        ("drop t/*", "no template"),
    ] {
        refused(&closed.run(1, ADMIN, &format!("template {line}")).await?, &[words])?;
    }
    let author = closed.token("a --role author@t/*").await?;
    let operator = closed.token("o --role operator@t/*").await?;
    for (token, line) in [
        (&author, "t/* --limit rows=5"),
        (&operator, "t* --limit rows=5"),
        (&operator, "t/* --module FOLDER/teller.wasm"),
    ] {
        refused(&closed.run(1, token, &format!("template set {line}")).await?, &["PERMISSION_DENIED"])?;
    }
    ensure!(closed.json(1, ADMIN, "template list").await?["templates"] == json!([]));
    Ok(())
}

async fn only_a_valid_write_of_a_permitted_caller_creates(closed: &Closed, signup: &str) -> Result<()> {
    let writer = closed.token("w --role write@t/*").await?;
    let valid = || deposit("t/none");
    for (token, call, code) in [
        (&*writer, valid(), Code::NotFound),
        (signup, deposit("u/1"), Code::PermissionDenied),
        (ADMIN, deposit("u/1"), Code::NotFound),
        (signup, deposit("t/None"), Code::InvalidArgument),
        (signup, WriteCall { method: "teller.v1.Teller/GetTotals".into(), ..valid() }, Code::InvalidArgument),
        (signup, WriteCall { method: "teller.v1.Teller/Other".into(), ..valid() }, Code::Unimplemented),
        (signup, WriteCall { payload: vec![0xff].into(), ..valid() }, Code::InvalidArgument),
        (signup, WriteCall { client_id: "without a number".into(), ..valid() }, Code::InvalidArgument),
        (signup, WriteCall { origin: "0a1b2c3d.7".into(), ..valid() }, Code::OutOfRange),
    ] {
        let answer = write(closed, 1, token, call.clone()).await?;
        ensure!(answer.as_ref().is_err_and(|status| status.code() == code), "{call:?}: {answer:?}");
    }
    let channel = closed.cluster.client(2)?.channel();
    let located =
        TelegraftClient::new(channel.clone()).locate(patient(signup, "t/none", LocateMachine::default())?).await?;
    ensure!(located.get_ref().index == 0 && located.get_ref().principal == "web", "{located:?}");
    let read = TellerClient::new(channel).get_totals(patient(signup, "t/none", TotalsRequest {})?).await;
    ensure!(read.as_ref().is_err_and(|status| status.code() == Code::NotFound), "{read:?}");
    refused(&closed.run(3, signup, "call GetTotals --machine t/none").await?, &["no machine t/none"])?;
    refused(&closed.run(3, &writer, "call Deposit --machine t/none").await?, &["permission `create`"])?;
    for (method, body, status) in [("GetTotals", "{}", 404), ("Deposit", r#"{"amont":1}"#, 400)] {
        let response = post(closed, 1, signup, "t/none", method, body).await?;
        ensure!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    }
    ensure!(count(closed, "t/*").await? == 0);
    Ok(())
}

async fn every_path_creates_a_machine_that_has_everything(closed: &Closed, signup: &str) -> Result<()> {
    let mut writes = JoinSet::new();
    for host in [1, 2, 3, 1, 2, 3] {
        let mut client = TelegraftClient::new(closed.cluster.client(host)?.channel());
        let request = patient(signup, "t/race", deposit(""))?;
        writes.spawn(async move { client.client_request(request).await });
    }
    writes.join_all().await.into_iter().try_for_each(|answer| answer.map(drop))?;
    let mut teller = TellerClient::new(closed.cluster.client(1)?.channel());
    teller.deposit(patient(signup, "t/own", DepositRequest { amount: 1 })?).await?;
    let response = post(closed, 1, signup, "t/http", "Deposit", r#"{"amount":1}"#).await?;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    closed.json(1, signup, r#"call Deposit {"amount":1} --machine t/call"#).await?;
    closed.json(2, ADMIN, "machine create t/made --replicas 1").await?;
    // The module's `init` has read the setting.
    for (machine, expected) in
        [("t/race", "106"), ("t/own", "101"), ("t/http", "101"), ("t/call", "101"), ("t/made", "100")]
    {
        ensure!(balance(closed, machine).await? == expected, "{machine}");
        ensure!(limits(closed, machine).await? == json!([500, 77_000_000]), "{machine}");
    }
    let history = closed.run(1, ADMIN, "machine history --machine t/race").await?;
    ensure!(
        history.stdout.contains("rows from 100,000 to 500, by a template, with the settings opening"),
        "{history:?}"
    );
    let audit = closed.audit(1).await?;
    ensure!(audit.iter().filter(|line| *line == "web machine.create t/race done").count() == 1, "{audit:?}");
    Ok(())
}

/// Has `t/own` transfer to a machine, and returns the code of the result.
async fn transfer(closed: &Closed, to: &str) -> Result<Value> {
    let sent = closed.json(1, ADMIN, &format!(r#"call Transfer {{"to":"{to}","amount":2}} --machine t/own"#)).await?;
    let list = format!(r#"call ListResults {{"afterIndex":{}}} --machine t/own"#, sent["index"]);
    until("the result of a transfer", PATIENCE, async || {
        let listed = closed.json(1, ADMIN, &list).await?;
        Ok(listed["reply"]["results"].get(0).context("none")?.get("code").cloned().unwrap_or(json!(0)))
    })
    .await
}

async fn a_machine_creates_another_within_the_quota(closed: &Closed, signup: &str) -> Result<()> {
    closed.json(1, ADMIN, "grant set --from-machine t/* --role write@t/* --role signup@t/new*").await?;
    ensure!(transfer(closed, "t/none").await? == Code::NotFound as i32);
    ensure!(transfer(closed, "t/new1").await? == 0 && balance(closed, "t/new1").await? == "102");
    ensure!(count(closed, "t/*").await? == 6);
    ensure!(transfer(closed, "t/new2").await? == Code::ResourceExhausted as i32);
    let full = write(closed, 2, signup, deposit("t/new2")).await?.err().context("the quota is exceeded")?;
    let (why, metadata) = reason(&full).context("no reason")?;
    ensure!(why == "QUOTA_USED" && metadata["applied"] == "no" && !metadata.contains_key("index"), "{full:?}");
    ensure!(full.message().contains("project's file") && full.message().contains("--quota N"), "{full:?}");
    closed.json(1, ADMIN, "machine drop t/new1 --yes").await?;
    write(closed, 1, signup, deposit("t/new2")).await??;
    closed.json(1, ADMIN, "template set t/x* --limit rows=5").await?;
    ensure!(closed.json(1, ADMIN, "template show t/x*").await?["creating_template"] == "t/*");
    closed.json(1, ADMIN, "template set t/* --no-create-on-write").await?;
    ensure!(write(closed, 1, signup, deposit("t/new3")).await?.is_err_and(|status| status.code() == Code::NotFound));
    Ok(())
}

async fn the_later_change_of_a_limit_wins(closed: &Closed) -> Result<()> {
    closed.json(1, ADMIN, "machine limits --set rows=7 --machine t/own").await?;
    let changed = closed.json(2, ADMIN, "template set t/* --limit fuel=88000000 --setting other=1").await?;
    ensure!(changed["succeeded"] == 6 && changed["template"]["limits"]["rows"] == 500, "{changed}");
    ensure!(limits(closed, "t/own").await? == json!([7, 88_000_000]));
    ensure!(limits(closed, "t/call").await? == json!([500, 88_000_000]));
    closed.json(1, ADMIN, "backup FOLDER/own.tar --machine t/own").await?;
    closed.json(1, ADMIN, "restore FOLDER/own.tar --into t/restored").await?;
    closed.json(1, ADMIN, "machine create t/copy --from t/own --replicas 1").await?;
    closed.json(1, ADMIN, "machine create t/kv --module FOLDER/kv.wasm --replicas 1").await?;
    // This waits for all machines.
    closed.json(1, ADMIN, "template set t/* --unset-limit fuel").await?;
    for (machine, rows) in [("t/restored", 7), ("t/copy", 500), ("t/kv", 500)] {
        ensure!(limits(closed, machine).await? == json!([rows, 88_000_000]), "{machine}");
    }
    let modules = closed.json(1, ADMIN, "module list --machine t/kv").await?;
    ensure!(modules["modules"].as_array().is_some_and(|all| all.len() == 1), "{modules}");
    closed.json(1, ADMIN, "template set t/o* --limit rows=9").await?;
    closed.json(1, ADMIN, "template set t/* --limit rows=600").await?;
    closed.json(1, ADMIN, "template drop t/o*").await?;
    closed.json(1, ADMIN, "template set t/* --limit fuel=99000000").await?;
    ensure!(limits(closed, "t/own").await? == json!([9, 99_000_000]));
    ensure!(limits(closed, "t/restored").await? == json!([600, 99_000_000]));
    Ok(())
}

async fn a_write_learns_that_the_module_is_too_large(closed: &Closed) -> Result<()> {
    closed.json(1, ADMIN, "template set s/x* --limit module_bytes=1KiB").await?;
    closed.json(1, ADMIN, "template set s/* --module FOLDER/teller.wasm --create-on-write --quota 1").await?;
    let failed = write(closed, 1, ADMIN, deposit("s/x1")).await?.err().context("the module has fit")?;
    ensure!(failed.code() == Code::FailedPrecondition && failed.message().contains("module_bytes"), "{failed:?}");
    Ok(())
}

async fn an_empty_machine_gets_its_module_later_and_a_new_one_is_rolled_out(closed: &mut Closed) -> Result<()> {
    let next = Probe {
        version: "2.0.0",
        schema: 2,
        init: "CREATE TABLE IF NOT EXISTS t(k INTEGER PRIMARY KEY, v TEXT)",
        ..PROBE
    };
    for (file, module) in [("1.wasm", PROBE), ("2.wasm", next)] {
        fs::write(closed.file(file), module.build()?)?;
    }
    closed.json(1, ADMIN, "template set p/* --module FOLDER/1.wasm --limit fuel=1 --create-on-write --quota 9").await?;
    let insert = |machine: &str| WriteCall {
        method: RUN.into(),
        payload: "INSERT INTO t(v) VALUES ('a')".into(),
        ..deposit(machine)
    };
    let failed = write(closed, 1, ADMIN, insert("p/1")).await?.err().context("`init` has had enough fuel")?;
    ensure!(failed.code() == Code::FailedPrecondition && failed.message().contains("fuel"), "{failed:?}");
    // The host that has created it starts again, and has the template from the directory's file.
    closed.cluster.kill(1)?;
    closed.cluster.host_mut(1)?.start()?;
    until("the change", PATIENCE, async || closed.json(2, ADMIN, "template set p/* --limit fuel=50000000").await)
        .await?;
    until("the module", PATIENCE, async || Ok(write(closed, 1, ADMIN, insert("p/1")).await??)).await?;

    let rolled = closed.json(1, ADMIN, "template set p/* --module FOLDER/2.wasm --allow-edited-migrations").await?;
    ensure!(rolled["template"]["module"]["version"] == "2.0.0" && rolled["rollout"]["state"] == "done", "{rolled}");
    write(closed, 3, ADMIN, insert("p/2")).await??;
    for machine in ["p/1", "p/2"] {
        let described = closed.run(1, ADMIN, &format!("module list --machine {machine}")).await?;
        ensure!(described.stdout.contains("2.0.0"), "{described:?}");
    }
    closed.json(1, ADMIN, "role set deploy --permissions modules").await?;
    let deploy = closed.token("d --role deploy@p/*").await?;
    let rolled = closed.json(1, &deploy, "template set p/* --module FOLDER/2.wasm").await?;
    ensure!(rolled["template"].is_null() && rolled["rollout"]["state"] == "done", "{rolled}");
    let shown = closed.run(1, ADMIN, "template show t/*").await?;
    ensure!(["teller", "rows", "600", "opening"].iter().all(|word| shown.stdout.contains(word)), "{shown:?}");
    let operator = closed.token("p --role operator@p/*").await?;
    let listed = closed.json(3, &operator, "template list").await?;
    ensure!(listed["templates"].as_array().is_some_and(|all| all.len() == 1), "{listed}");
    ensure!(closed.json(3, &operator, "template show p/*").await?["webhooks"].is_null());
    closed.json(3, &operator, "template drop p/*").await?;
    ensure!(write(closed, 3, ADMIN, insert("p/3")).await?.is_err_and(|status| status.code() == Code::NotFound));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_follow_their_templates_and_first_writes_create_them() -> Result<()> {
    let mut closed = Closed::start(3, "", &[]).await?;
    fs::write(closed.file("teller.wasm"), telegraft_modules::TELLER)?;
    a_wrong_template_is_refused(&closed).await?;
    closed.json(1, ADMIN, "machine limits --defaults --set fuel=77000000").await?;
    closed.json(1, ADMIN, "role set signup --permissions read,write,create").await?;
    let signup = closed.token("web --role signup@t/*").await?;
    let set = "template set t/* --module FOLDER/teller.wasm --limit rows=500 --setting opening=100 --replicas 1";
    closed.json(1, ADMIN, &format!("{set} --create-on-write --quota 6")).await?;
    only_a_valid_write_of_a_permitted_caller_creates(&closed, &signup).await?;
    every_path_creates_a_machine_that_has_everything(&closed, &signup).await?;
    a_machine_creates_another_within_the_quota(&closed, &signup).await?;
    the_later_change_of_a_limit_wins(&closed).await?;
    a_write_learns_that_the_module_is_too_large(&closed).await?;
    an_empty_machine_gets_its_module_later_and_a_new_one_is_rolled_out(&mut closed).await?;
    closed.cluster.passed()
}
