//! One controller of one host hangs or fails, and keeps doing so through the episode's fault.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{
    conditions::conditions,
    episode::Episode,
    hosts::output,
    idlers::{Patience, write_main},
    operator::{Operator, objects},
};
use crate::plan::Feature;

/// The time within which a host must pass on a failing duty. It keeps one longer that it has passed on before.
fn time_to_move(host: u8, duty: &str) -> Result<Duration> {
    let is_handover = |line: &str| line.contains("offers it to another") && line.contains(duty);
    let has_passed_it_on = output(host)?.lines().any(is_handover);
    Ok(Duration::from_mins(if has_passed_it_on { 11 } else { 1 }))
}

/// Breaks a controller. Checks that its host reports that, that writes go on, and that a duty moves to another host.
pub async fn play(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let Episode { stage, hosts, .. } = *episode;
    let ids = operator.ids().await?;
    let status = operator.insist("status --controllers").await?;
    let is_duty = stage.one_in(2);
    let is_candidate = |one: &&Value| one["active"] == true && (one["scope"] == "cluster") == is_duty;
    let candidates: Vec<&Value> = objects(&status["controllers"]).filter(is_candidate).collect();
    ensure!(!candidates.is_empty(), "`status` lists no active controller");
    let controller = stage.pick(&candidates);
    let name = controller["name"].as_str().context("a controller has no name")?;
    let (&host, &id) = ids.iter().find(|(_, id)| controller["host_id"] == **id).context("its host is no member")?;

    let moving_time = time_to_move(host, name)?;
    hosts.set_controller_fault(host, Some((name, stage.pick(&["hang", "fail"]))))?;
    let is_reported = async || {
        let status = operator.attempt(host, "status").await?.document;
        let is_about_it = |condition: &Value| {
            objects(&condition["reported_by"]).any(|reporter| reporter == id)
                && condition["message"].as_str().is_some_and(|text| text.contains(&format!("the controller {name} ")))
        };
        ensure!(conditions(&status).any(is_about_it), "{name} at host {host}: {}", status["conditions"]);
        Ok(())
    };
    stage.until("a broken controller has no condition", is_reported).await?;
    write_main(stage, &hosts.members(), Patience::USUAL).await?;

    // The host's own controllers notice many of the faults, so only duties stay broken during one.
    if !is_duty {
        hosts.set_controller_fault(host, None)?;
    }
    episode.during_fault(stage.pause(0..6_000)).await?;
    if is_duty {
        let has_moved = async || {
            let status = operator.attempt(host, "status --controllers").await?.document;
            let is_successor = |one: &Value| one["name"] == name && one["active"] == true && one["host_id"] != id;
            ensure!(objects(&status["controllers"]).any(is_successor), "{name} at host {host}");
            Ok(())
        };
        stage.within(moving_time, "a failing duty does not move", has_moved).await?;
        stage.occurs(Feature::MovedDuty);
        hosts.set_controller_fault(host, None)?;
    }
    Ok(())
}
