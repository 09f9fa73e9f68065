//! Which machine may call another one, and who may see and change a machine's calls.

use telegraft_proto::v1::{ChangeCalls, ListCalls, ReleaseCalls, calls_client::CallsClient};

use super::*;

/// Transfers from `main` to `bank`, and waits for the result.
async fn transfer(closed: &Closed) -> Result<Value> {
    let done = closed.json(1, ADMIN, r#"call teller.v1.Teller/Transfer {"to":"bank","amount":1}"#).await?;
    result_after(closed, &done).await
}

/// Waits for the result of the call that a write of `main` has made.
async fn result_after(closed: &Closed, done: &Value) -> Result<Value> {
    let line = format!(r#"call teller.v1.Teller/ListResults {{"afterIndex":{}}}"#, done["reply"]["index"]);
    until("a result", PATIENCE, async || {
        let listed = closed.json(1, ADMIN, &line).await?;
        let mut results = listed["reply"]["results"].as_array().into_iter().flatten();
        results.find(|result| result["call"] == done["reply"]["firstCall"]).cloned().context("none")
    })
    .await
}

async fn only_the_permission_drop_lets_a_machine_drop(closed: &Closed) -> Result<()> {
    let drops = async |name: &str, expected: Code| {
        let call = json!({ "machine": name, "method": "telegraft.v1.Machines/Drop" });
        let done = closed.json(1, ADMIN, &format!("call teller.v1.Teller/Call {call}")).await?;
        let result = result_after(closed, &done).await?;
        ensure!(result["code"].as_i64().unwrap_or(0) == expected as i64, "{name}: {result}");
        anyhow::Ok(())
    };
    closed.json(1, ADMIN, "role set closer --permissions drop").await?;
    closed.json(1, ADMIN, "grant set --from-machine main --role admin@bank --role closer@other/*").await?;
    drops("bank", Code::PermissionDenied).await?;
    closed.json(1, ADMIN, "grant set --from-machine main --role closer@bank --role closer@main").await?;
    drops("main", Code::PermissionDenied).await?;
    drops("bank", Code::Ok).await?;
    drops("bank", Code::NotFound).await?;
    closed.json(1, ADMIN, "machine create bank").await?;
    let client = closed.token("closer --role closer").await?;
    ensure!(closed.run(1, &client, "machine drop bank --yes").await?.code != 0);
    drops("bank", Code::Ok).await?;
    let audit = closed.audit(1).await?;
    ensure!(audit.iter().filter(|line| line.starts_with("machine:main machine.drop bank ")).count() == 2, "{audit:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_needs_a_grant_and_the_data_of_its_calls_needs_sql() -> Result<()> {
    let closed = Closed::start(1, "[destinations]\nloopback = true\n", &[]).await?;
    fs::write(closed.file("teller.wasm"), telegraft_modules::TELLER)?;
    closed.json(1, ADMIN, "module activate FOLDER/teller.wasm").await?;
    closed.json(1, ADMIN, "machine create bank --from main").await?;
    let is_denied =
        |result: &Value| result["code"] == Code::PermissionDenied as i32 && result["mayHaveArrived"] != true;
    ensure!(is_denied(&transfer(&closed).await?));
    closed.json(1, ADMIN, "grant set --from-machine main --role write@bank").await?;
    let granted = transfer(&closed).await?;
    ensure!(granted["body"].as_str().is_some_and(|reply| !reply.is_empty()), "{granted}");
    closed.json(1, ADMIN, "grant remove --from-machine main").await?;
    ensure!(is_denied(&transfer(&closed).await?));

    // This server never answers.
    let server = std::net::TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}/pay?private", server.local_addr()?);
    let request = json!({ "url": url, "headers": [{ "name": "a", "value": "private" }], "body": "cHJpdmF0ZQ==" });
    closed.json(1, ADMIN, &format!("call teller.v1.Teller/Request {request}")).await?;
    closed.json(1, ADMIN, "role set observer --permissions inspect").await?;
    let observer = closed.token("observer --role observer").await?;
    let mut calls = CallsClient::new(closed.cluster.client(1)?.channel());
    for (token, private) in [(ADMIN, 3), (&observer, 0)] {
        let list = format!("{:?}", calls.list(with_token(token, ListCalls::default())?).await?.into_inner());
        ensure!(list.contains("/pay") && list.matches("private").count() == private, "{list}");
    }
    let one = ChangeCalls { id: 4, ..ChangeCalls::default() };
    for answer in [
        calls.retry(with_token(&observer, one.clone())?).await,
        calls.cancel(with_token(&observer, one.clone())?).await,
        calls.release(with_token(&observer, ReleaseCalls::default())?).await,
    ] {
        ensure!(answer.is_err_and(|status| status.code() == Code::PermissionDenied));
    }
    ensure!(calls.cancel(with_token(ADMIN, one)?).await?.into_inner().changed == 1);
    let audit = closed.audit(1).await?;
    ensure!(audit.iter().filter(|line| line.contains(" call.cancel main ")).count() == 1, "{audit:?}");
    only_the_permission_drop_lets_a_machine_drop(&closed).await?;
    closed.cluster.passed()
}
