//! Who may see and change a machine's alarms.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn payloads_of_alarms_need_sql_and_changes_are_audited() -> Result<()> {
    let closed = Closed::start(1, "", &[]).await?;
    fs::write(closed.file("beacon.wasm"), telegraft_modules::BEACON)?;
    closed.json(1, ADMIN, "module activate FOLDER/beacon.wasm").await?;
    let script = r#"{"steps":[{"setAlarm":{"name":"a","inUs":3600000000,"then":{"steps":[{"sql":"private"}]}}}]}"#;
    closed.json(1, ADMIN, &format!("call beacon.v1.Beacon/Run {script}")).await?;
    closed.json(1, ADMIN, "role set observer --permissions inspect").await?;
    let observer = closed.token("observer --role observer").await?;
    for (token, has_payload) in [(ADMIN, true), (&observer, false)] {
        let alarm = &closed.json(1, token, "machine alarms").await?["alarms"][0];
        ensure!(alarm["name"] == "a" && (alarm["payload"] != "") == has_payload, "{alarm}");
    }
    refused(&closed.run(1, &observer, "machine alarms cancel a").await?, &["PERMISSION_DENIED", "`machines`"])?;
    closed.json(1, ADMIN, "machine alarms cancel a").await?;
    let audit = closed.audit(1).await?;
    ensure!(audit.iter().filter(|line| line.contains(" alarm.cancel main ")).count() == 1, "{audit:?}");
    closed.cluster.passed()
}
