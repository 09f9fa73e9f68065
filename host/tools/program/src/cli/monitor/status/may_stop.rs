//! `telegraft status --may-stop`: shows a host's answer to the question whether a host may stop now.

use serde_json::json;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::{Failure, FailureKind},
    output::Output,
};

/// Asks the first of `addresses` that answers about the host `leaving`, or without an id about any one host.
pub async fn run(target: &Target, addresses: &[String], leaving: Option<u64>, output: Output) -> Result<(), Failure> {
    let connection = Connection::to_any(addresses, target.timeout).await?;
    let answer = connection.stop_check(leaving.unwrap_or(0)).await;
    let Some(check) = answer.map_err(|status| Failure::from_read_status("the check has failed", &status))? else {
        return Err(Failure::refused(
            "this host runs an older version, which has no such check: name an upgraded host with --host, or use `telegraft status`",
        ));
    };
    if output.json {
        output.json(&json!({ "may_stop": check.may_stop, "obstacles": check.obstacles, "notes": check.notes }))?;
    } else {
        output.line(&match (leaving, check.may_stop) {
            (Some(id), true) => format!("host {id} may stop now"),
            (Some(id), false) => format!("do not stop host {id} yet"),
            (None, true) => "any one host may stop now".to_owned(),
            (None, false) => "do not stop another host yet".to_owned(),
        });
        for obstacle in &check.obstacles {
            output.line(&format!("! {obstacle}"));
        }
        for note in &check.notes {
            output.line(&format!("note: {note}"));
        }
    }
    if check.may_stop { Ok(()) } else { Err(Failure::silent(FailureKind::Refused)) }
}
