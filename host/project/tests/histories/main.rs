//! Plays random histories of a project against a model: edits of its file, deployments, failures, rollbacks, operators'
//! changes and new machines. A failure prints its history. `DEPLOY_SEED=N` begins with that one, and `DEPLOY_SEEDS=N`
//! plays more.

mod author;
mod cluster;
mod deferrals;
mod facts;
mod history;
mod keys;
mod model;
mod rare;

use history::History;

/// Number of histories. More follow while something has never happened, up to the maximum.
const SEEDS: u64 = 40;
const SEEDS_MAX: u64 = 400;

#[test]
fn each_edit_is_carried_out_or_refused_and_each_rollback_is_true() {
    let number = |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = number("DEPLOY_SEED", 0);
    let seeds = number("DEPLOY_SEEDS", SEEDS);
    let keys = keys::all();
    assert!(keys.iter().any(|key| key == "routes.*.signature.header"), "{keys:?}");
    let mut missing = vec![("stopped", "rollout"), ("canceled", "rollout")];
    missing.extend(keys.iter().flat_map(|key| ["add", "change", "remove"].map(|edit| (edit, key.as_str()))));
    missing.extend(["setting", "limit", "quota", "replicas"].map(|kind| ("spared", kind)));
    missing.extend(["grant", "destination", "role", "secret"].map(|kind| ("spared", kind)));
    for kind in ["Deployment", "Rollback", "Return"] {
        missing.extend(["done", "failed", "refused"].map(|end| (kind, end)));
    }
    let mut played = 0;
    while played < seeds || (!missing.is_empty() && played < SEEDS_MAX) {
        for (event, path) in History::play(first + played).seen.iter().filter_map(|one| one.split_once(' ')) {
            missing.retain(|(wanted, key)| *wanted != event || !keys::matches(key, path));
        }
        played += 1;
    }
    assert!(missing.is_empty(), "these have never happened; a new key needs values in author.rs: {missing:?}");
}
