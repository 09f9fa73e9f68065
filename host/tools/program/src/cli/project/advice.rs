//! Keeps the commands that `deploy` advises in the cluster that the project's file names. Only `deploy` reads the
//! file's `hosts` and `profile`, so any other command needs `--host` or `--profile` to reach the same cluster.

use std::path::Path;

use telegraft_cli_base::{advice::with_flags, output::quoted};

use crate::cli::shared_options::Scope;

/// The flags by which commands reach the cluster that a project's file names. By default there are none.
#[derive(Default)]
pub struct ClusterFlags {
    /// The flags for `telegraft deploy`, which finds the hosts through `--env`.
    of_deploy: String,
    /// The flags for all other commands.
    of_others: String,
}

impl ClusterFlags {
    /// For the hosts that the file has in an environment.
    pub fn new(hosts: &[String], environment: Option<&str>) -> Self {
        Self { of_deploy: environment_flag(environment), of_others: flag("host", Path::new(&hosts.join(","))) }
    }

    /// For the profile that the file has in an environment.
    pub fn for_profile(profile: &Path, environment: Option<&str>) -> Self {
        Self { of_deploy: environment_flag(environment), of_others: flag("profile", profile) }
    }

    /// Adds the flags to each command between backticks in `text`, which would otherwise go to another cluster. Advice
    /// to set TELEGRAFT_HOST names the file's `hosts` instead, because these override the variable.
    pub fn add_to(&self, text: &str) -> String {
        if self.of_others.is_empty() {
            return text.to_owned();
        }
        let text = text.replace("or TELEGRAFT_HOST", "or `hosts` in telegraft.toml");
        // A command that names its own host still needs the profile's credentials.
        let has_only_hosts = self.of_others.starts_with(" --host");
        with_flags(&text, |command| match command.split(' ').next() {
            _ if !calls_cluster(command) => "",
            _ if has_only_hosts && command.contains("--host") => "",
            Some("deploy") => self.of_deploy.as_str(),
            _ => self.of_others.as_str(),
        })
    }
}

/// Whether an advised command takes the flags of a cluster. A command's name is its first word, or its first two.
fn calls_cluster(command: &str) -> bool {
    let words: Vec<&str> = command.split(' ').take(2).collect();
    Scope::of_command(&words).calls_cluster() && Scope::of_command(&words[..1]).calls_cluster()
}

/// A flag with its value, and a space before it.
fn flag(name: &str, value: &Path) -> String {
    format!(" --{name} {}", quoted(value))
}

fn environment_flag(environment: Option<&str>) -> String {
    environment.map(|name| flag("env", Path::new(name))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_stays_in_the_cluster_of_its_environment() {
        let text = "`telegraft deploy --revision 3` or `telegraft module rollback --machine a`";
        assert_eq!(
            ClusterFlags::new(&["a:1".to_owned(), "b:2".to_owned()], Some("staging")).add_to(text),
            "`telegraft deploy --revision 3 --env staging` or `telegraft module rollback --machine a --host a:1,b:2`"
        );
        assert_eq!(ClusterFlags::default().add_to(text), text);
    }

    #[test]
    fn advice_names_the_profile_of_its_environment() {
        let text = "`telegraft deploy --status` or `telegraft status --host a:1`";
        assert_eq!(
            ClusterFlags::for_profile(Path::new("live/profile.toml"), Some("live")).add_to(text),
            "`telegraft deploy --status --env live` or `telegraft status --host a:1 --profile live/profile.toml`"
        );
    }

    #[test]
    fn advice_names_no_variable_that_the_file_overrides() {
        let text = "run `telegraft dev`, or name a host with --host ADDR or TELEGRAFT_HOST";
        assert_eq!(
            ClusterFlags::new(&["a:1".to_owned()], None).add_to(text),
            "run `telegraft dev`, or name a host with --host ADDR or `hosts` in telegraft.toml"
        );
        assert_eq!(ClusterFlags::default().add_to(text), text);
    }
}
