//! Keeps the filters of `telemetry.log_level` working that name a source module as an earlier release did.
//!
//! A log line's target is the path of its module, so moving a module changes what a filter selects. A module that logs
//! therefore needs a row in [`RENAMED_TARGETS`] when it is renamed.
//!
//! The server of the release 9eb2c300 was one crate. A filter selects the targets that begin with it, so
//! `telegraft_server` alone still selects all of the server's crates.

/// The targets of the release 0.5.0 that have other names now, and those names.
const RENAMED_TARGETS: &[(&str, &str)] = &[
    ("telegraft_backup::patience", "telegraft_object_store::retry"),
    ("telegraft_server_access::fetched", "telegraft_server_access::issuer_keys"),
    ("telegraft_server_access::watched", "telegraft_server_access::credential_files"),
    ("telegraft_server_api::front::observed", "telegraft_server_api::front::call_telemetry"),
    ("telegraft_server_backups::status", "telegraft_server_controllers::runner"),
    ("telegraft_server_certificates::served", "telegraft_server_certificates::certificate_sync"),
    ("telegraft_server_cluster::activations::unneeded", "telegraft_server_cluster::activations::module_collector"),
    ("telegraft_server_cluster::snapshots::check", "telegraft_server_cluster::snapshots::scrub"),
    ("telegraft_server_replica::blocked", "telegraft_server_replica::blocked_leaders"),
];

/// What the log targets of the release 9eb2c300 begin with.
const RELEASED_PREFIX: &str = "telegraft_server::";
/// What the log targets of the crates begin with into which that server was split.
const PRESENT_PREFIX: &str = "telegraft_server_";

/// The modules of that release that log, and their paths in the release 0.5.0.
const MOVED_MODULES: &[(&str, &str)] = &[
    ("access", "access"),
    ("access::requester", "cluster::requester"),
    ("admission", "base::admission"),
    ("api", "api"),
    ("backup", "backups"),
    ("backup::restores", "cluster::machines::restores"),
    ("events", "events"),
    ("host::clock", "replica::machine_time"),
    ("host::condition", "member::host::condition"),
    ("host::folder_lock", "member::folder::folder_lock"),
    ("host::migration", "cluster::membership::migration"),
    ("leadership::transfer", "replica::transfer"),
    ("machines", "cluster::machines"),
    ("machines::shrink", "cluster::operations::shrink"),
    ("membership", "cluster::membership"),
    ("membership::members", "replica::members"),
    ("modules", "cluster::modules"),
    ("modules::unneeded", "cluster::activations::unneeded"),
    ("outgoing", "calls"),
    ("outside", "outside"),
    ("process", "base::process"),
    ("replica::apply", "replica::tasks::apply"),
    ("replica::integrity", "replica::integrity"),
    ("replica::integrity::doubts", "replica::group::doubts"),
    ("replica::start", "replica::start"),
    ("replica::status", "replica::group::status"),
    ("replica::turn", "replica::tasks::turn"),
    ("rollouts", "rollouts"),
    ("routing", "replica::routing"),
    ("snapshots::fetch", "replica::snapshots::fetch"),
    ("snapshots::fetch_modules", "replica::snapshots::fetch_modules"),
    ("snapshots::send", "cluster::snapshots::send"),
    ("snapshots::take", "cluster::snapshots::take"),
    ("telemetry::traces", "base::telemetry::traces"),
    ("transport", "transport"),
    ("transport::peers::dial", "member::calling::dial"),
    ("transport::peers::identity", "member::calling::identity"),
    ("transport::peers::peer", "member::peers::peer"),
    ("transport::peers::roster", "replica::messages::roster"),
    ("transport::peers::streams", "replica::messages::streams"),
];

/// Adds directives to a filter, so that each module that it names by its released path gets the same level at its
/// present one.
pub fn with_present_targets(filter: &str) -> String {
    with_renamed_targets(&with_split_server_targets(filter))
}

/// The targets of a filter with their levels. A level without a target has the empty one, which selects everything.
fn parse_directives(filter: &str) -> Vec<(&str, &str)> {
    filter
        .split(',')
        .map(|part| part.split_once('=').unwrap_or(("", part)))
        .map(|(target, level)| (target.trim(), level.trim()))
        .collect()
}

/// Adds the directives for [`RENAMED_TARGETS`].
fn with_renamed_targets(filter: &str) -> String {
    let directives = parse_directives(filter);
    let mut extended = filter.to_owned();
    for (released, present) in RENAMED_TARGETS {
        let covering =
            directives.iter().filter(|(target, _)| released.starts_with(target) || present.starts_with(target));
        if let Some((target, level)) = covering.max_by_key(|(target, _)| target.len())
            && !present.starts_with(target)
        {
            extended += &format!(",{present}={level}");
        }
    }
    extended
}

/// Adds the directives for [`MOVED_MODULES`].
fn with_split_server_targets(filter: &str) -> String {
    let directives = parse_directives(filter);
    // The filter's parser takes a space for a part of a target.
    let mut extended: String = filter.split_whitespace().collect();
    if !directives.iter().any(|(target, _)| target.starts_with(RELEASED_PREFIX)) {
        return extended;
    }
    for (released, present) in MOVED_MODULES {
        let released = format!("{RELEASED_PREFIX}{released}");
        let present = format!("{PRESENT_PREFIX}{present}");
        let covering =
            directives.iter().filter(|(target, _)| released.starts_with(target) || present.starts_with(target));
        // The most specific directive that covers the module gives its level. Without one, the module is turned off
        // explicitly. Otherwise it would get the level of the folder into which it has moved.
        let level = covering.max_by_key(|(target, _)| target.len()).map_or("off", |(_, level)| level);
        extended += &format!(",{present}={level}");
        for (target, level) in &directives {
            if let Some(within) = target.strip_prefix(&released).filter(|within| !within.is_empty()) {
                extended += &format!(",{present}{within}={level}");
            }
        }
    }
    extended
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    fn has_debug(filter: &str, present: &str) -> bool {
        let targets: Targets = with_present_targets(filter).parse().unwrap();
        targets.would_enable(&format!("{PRESENT_PREFIX}{present}"), &Level::DEBUG)
    }

    #[test]
    fn a_released_filter_selects_the_same_files() {
        let streams = "replica::messages::streams";
        let follow = "cluster::machines::follow";
        let restores = "cluster::machines::restores";
        for (filter, expected) in [
            ("info", [false, false, false]),
            ("h2=error, debug", [true, true, true]),
            ("info,telegraft_server=debug", [true, true, true]),
            ("info,telegraft_server::transport=debug", [true, false, false]),
            ("telegraft_server::transport::peers::str=debug", [true, false, false]),
            ("info,telegraft_server::machines=debug", [false, true, false]),
            ("info,telegraft_server::machines::follow=debug", [false, true, false]),
            ("debug,telegraft_server::machines=off", [true, false, true]),
            ("telegraft_server=debug,telegraft_server::backup=warn", [true, true, false]),
            ("info,telegraft_server_cluster=debug,telegraft_server::api=warn", [false, true, true]),
        ] {
            assert_eq!([streams, follow, restores].map(|present| has_debug(filter, present)), expected, "{filter}");
        }
    }

    #[test]
    fn a_renamed_module_keeps_the_level_of_its_released_name() {
        let retry = "telegraft_object_store::retry";
        let scrubber = "telegraft_server_cluster::snapshots::scrubber";
        for (filter, target, expected) in [
            ("info,telegraft_backup=debug", retry, true),
            ("debug,telegraft_backup::patience=off", retry, false),
            ("telegraft_backup=debug,telegraft_object_store=off", retry, false),
            ("info,telegraft_server_cluster::snapshots::check=debug", scrubber, true),
            ("debug,telegraft_server_cluster::snapshots::check=warn", scrubber, false),
            ("info,telegraft_server_cluster::snapshots::take=debug", scrubber, false),
            (
                "info,telegraft_server::modules::unneeded=debug",
                "telegraft_server_cluster::activations::module_collector",
                true,
            ),
        ] {
            let targets: Targets = with_present_targets(filter).parse().unwrap();
            assert_eq!(targets.would_enable(target, &Level::DEBUG), expected, "{filter}");
        }
    }

    #[test]
    fn every_present_path_exists() {
        let server = Path::new(env!("CARGO_MANIFEST_DIR"));
        let is_renamed =
            |module: &&str| RENAMED_TARGETS.iter().any(|(old, _)| old.strip_prefix(PRESENT_PREFIX) == Some(module));
        let moved = MOVED_MODULES.iter().map(|(_, module)| *module).filter(|module| !is_renamed(module));
        let renamed = RENAMED_TARGETS.iter().filter_map(|(_, target)| target.strip_prefix(PRESENT_PREFIX));
        for present in moved.chain(renamed) {
            let (package, module) = present.split_once("::").unwrap_or((present, "lib"));
            let exists = |layer: &str| {
                let path = server.join(layer).join(package).join("src").join(module.replace("::", "/"));
                path.is_dir() || path.with_extension("rs").is_file()
            };
            assert!(exists("") || exists("features"), "{present}");
        }
    }
}
