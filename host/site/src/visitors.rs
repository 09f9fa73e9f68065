//! The methods that a project opens to visitors (docs/modules/visitors.md), and which such rules are valid.

use telegraft_proto::{
    Selector,
    v1::{OpenMethods, VisitorRules},
};

/// The default of `calls_per_minute`.
const CALLS_PER_MINUTE_DEFAULT: u32 = 600;
/// Maximum number of a project's open methods, and the length of each name in bytes. A call that is forwarded to
/// another host has these names in its metadata.
const METHODS_MAX: usize = 64;
const METHOD_BYTES_MAX: usize = 128;
/// What the names of the host's own methods begin with.
const HOST_PACKAGES: [&str; 3] = ["telegraft.v1.", "telegraft.internal.", "grpc."];

/// How many calls one address may make in a minute, and have open at a time.
#[must_use]
pub fn calls_per_minute(rules: &VisitorRules) -> u32 {
    if rules.calls_per_minute == 0 { CALLS_PER_MINUTE_DEFAULT } else { rules.calls_per_minute }
}

/// The methods that are open on a machine, or on all machines of a prefix.
#[must_use]
pub fn open_methods(rules: &VisitorRules, machines: &str) -> Vec<String> {
    let entries = rules.open.iter().filter(|entry| Selector(&entry.machines).covers(machines));
    entries.flat_map(|entry| entry.methods.clone()).collect()
}

/// The rules that open only what both `then` and `now` open, with the lower limit.
pub(crate) fn narrowed(then: &VisitorRules, now: &VisitorRules) -> VisitorRules {
    let mut open = then.open.clone();
    for entry in &mut open {
        let still_open = open_methods(now, &entry.machines);
        entry.methods.retain(|method| still_open.contains(method));
    }
    open.retain(|entry| !entry.methods.is_empty());
    let stricter = if calls_per_minute(now) < calls_per_minute(then) { now } else { then };
    VisitorRules { open, calls_per_minute: stricter.calls_per_minute }
}

/// Checks the rules of a project with these machines.
///
/// # Errors
///
/// Says what is wrong.
pub fn check(rules: &VisitorRules, project_machines: &[String]) -> Result<(), String> {
    if rules.open.iter().map(|entry| entry.methods.len().max(1)).sum::<usize>() > METHODS_MAX {
        return Err(format!("a project opens at most {METHODS_MAX} methods to visitors"));
    }
    for OpenMethods { machines, methods } in &rules.open {
        if !project_machines.iter().any(|own| Selector(own).covers(machines)) {
            return Err(format!("visitors cannot call {machines:.130?}, which is not among the project's machines"));
        }
        if let Some(method) = methods.iter().find(|method| !is_method_of_module(method)) {
            return Err(format!(
                "{method:.130?} is not the full name of a module's method, with at most {METHOD_BYTES_MAX} bytes"
            ));
        }
    }
    Ok(())
}

fn is_method_of_module(name: &str) -> bool {
    name.len() <= METHOD_BYTES_MAX && name.contains('/') && !HOST_PACKAGES.iter().any(|own| name.starts_with(own))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(machines: &str, methods: &[&str], calls_per_minute: u32) -> VisitorRules {
        let methods = methods.iter().map(|method| (*method).to_owned()).collect();
        VisitorRules { open: vec![OpenMethods { machines: machines.to_owned(), methods }], calls_per_minute }
    }

    #[test]
    fn only_methods_of_the_projects_own_modules_can_be_opened() {
        let own = ["team/*".to_owned()];
        assert_eq!(check(&rules("team/a", &["a.A/B"], 0), &own), Ok(()));
        for (machines, method) in
            [("*", "a.A/B"), ("main", "a.A/B"), ("team/a", "on-alarm"), ("team/a", "telegraft.v1.Machines/Select")]
        {
            assert!(check(&rules(machines, &[method], 0), &own).is_err(), "{machines} {method}");
        }
    }

    #[test]
    fn narrowed_rules_open_what_both_open_with_the_lower_limit() {
        let then = rules("team/*", &["a.A/Kept", "a.A/Closed"], 0);
        assert_eq!(narrowed(&then, &then), then);
        assert_eq!(narrowed(&then, &rules("team/*", &["a.A/Kept", "a.A/New"], 5)), rules("team/*", &["a.A/Kept"], 5));
        assert_eq!(narrowed(&then, &rules("team/a", &["a.A/Kept"], 900)), VisitorRules::default());
    }
}
