//! Tells which configuration the hosts of `dev` take from the environment, because the shell may be set up for another
//! cluster. Only the names of the variables are shown, since a value could be secret.

use serde_json::json;
use telegraft_cli_base::{local::shared_variables, output::Output, streams::stderr_line};
use telegraft_config::settings::Sources;

/// The variable of `backups.folder`.
const BACKUPS_VARIABLE: &str = "TELEGRAFT_BACKUPS_FOLDER";

/// Names the variables on stderr. With `--json`, prints only the warning.
pub fn announce(output: Output) {
    let names = shared_variables(&Sources::from_process(None).variables);
    if !names.is_empty() && !output.json {
        stderr_line(format_args!("the hosts take from the environment: {}", names.join(", ")));
    }
    match warning(&names) {
        Some(warning) if output.json => stderr_line(json!({ "warning": warning })),
        Some(warning) => stderr_line(format_args!("warning: {warning}")),
        None => {}
    }
}

fn warning(names: &[String]) -> Option<String> {
    names.iter().any(|name| name == BACKUPS_VARIABLE).then(|| {
        format!(
            "this cluster writes its backups to the location in {BACKUPS_VARIABLE}. If another cluster uses that location, stop \
             now and unset the variable: with the backups of two clusters there, a restore needs --origin"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(variables: &[(&str, &str)]) -> Vec<String> {
        let owned: Vec<_> = variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        shared_variables(&owned)
    }

    #[test]
    fn only_variables_that_the_hosts_take_are_named() {
        let names = taken(&[
            ("TELEGRAFT_RAFT_TICK", "15ms"),
            ("TELEGRAFT_DATA_DIR", "/data"),
            ("TELEGRAFT_TOKEN", "secret"),
            (BACKUPS_VARIABLE, ""),
        ]);
        assert_eq!(names, ["TELEGRAFT_RAFT_TICK"]);
        assert_eq!(warning(&names), None);
    }

    #[test]
    fn a_backup_location_gets_a_warning_without_its_value() {
        let text = warning(&taken(&[(BACKUPS_VARIABLE, "s3://live/backups")])).unwrap();
        assert!(text.contains(BACKUPS_VARIABLE) && !text.contains("s3://"), "{text}");
    }
}
