//! Decides which cluster a command calls, and with which credentials (docs/operating/command-line.md).
//!
//! A command starts from either one profile or the variables, never from both, because they may be of different
//! clusters. Flags then replace single parts.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use clap::Args;
use telegraft_config::tls::pem::Pem;
use telegraft_ports::{chain, input};

use crate::{
    connect::{self, HOST_VARIABLE},
    failure::Failure,
    profile::{self, PROFILE_VARIABLE, Profile, ProfileFile},
    secure, token,
};

const CA_VARIABLE: &str = "TELEGRAFT_CA";
const CERT_VARIABLE: &str = "TELEGRAFT_CERT";
const KEY_VARIABLE: &str = "TELEGRAFT_KEY";
const TOKEN_FILE_VARIABLE: &str = "TELEGRAFT_TOKEN_FILE";
const PLAINTEXT_VARIABLE: &str = "TELEGRAFT_ALLOW_PLAINTEXT_TOKEN";

/// The variables that a profile replaces.
const SINGLE_VARIABLES: [&str; 6] =
    [HOST_VARIABLE, CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE, token::VARIABLE, TOKEN_FILE_VARIABLE];

/// The flags that choose a cluster and the caller's credentials.
#[derive(Args, Clone, Debug, Default)]
pub struct ClusterOptions {
    /// File with a cluster's addresses, its CA and your token, or a folder with a profile.toml; replaces the variables
    /// of these options [env: TELEGRAFT_PROFILE]
    #[arg(long = "profile", global = true, value_name = "FILE")]
    profile_to_use: Option<PathBuf>,
    /// A host's client address; may be given several times, or with commas: if one does not answer, the next is
    /// tried [default: 127.0.0.1:7400] [env: TELEGRAFT_HOST]
    #[arg(long = "host", global = true, value_name = "ADDR")]
    pub hosts_to_try: Vec<String>,
    /// Connect with TLS, and trust the CAs in this file [default for an https:// address: the system's CAs] [env:
    /// TELEGRAFT_CA]
    #[arg(long = "ca", global = true, value_name = "FILE")]
    tls_ca: Option<String>,
    /// Client certificate to present to hosts; needs --key and --ca [env: TELEGRAFT_CERT]
    #[arg(long = "cert", global = true, value_name = "FILE")]
    tls_cert: Option<String>,
    /// Private key of the client certificate [env: TELEGRAFT_KEY]
    #[arg(long = "key", global = true, value_name = "FILE")]
    tls_key: Option<String>,
    /// File with the token or JWT to send [default: the content of the variable TELEGRAFT_TOKEN] [env:
    /// TELEGRAFT_TOKEN_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Send the token without TLS also to other computers, although anyone on the network can read it [env:
    /// TELEGRAFT_ALLOW_PLAINTEXT_TOKEN=true]
    #[arg(long, global = true)]
    allow_plaintext_token: bool,
    /// Call as a test user of `telegraft dev`, perhaps with further roles
    #[arg(long = "as", global = true, value_name = "NAME[:ROLE,ROLE]")]
    test_user: Option<String>,
}

/// What a command knows of its cluster apart from the global options.
#[derive(Clone, Debug, Default)]
pub struct CommandCluster {
    /// The profile that a project's file names.
    pub project_profile: Option<PathBuf>,
    /// The addresses that a project's file names.
    pub project_hosts: Vec<String>,
    /// The addresses in the command's own flag `--hosts`, which get the token too.
    pub further_hosts: Vec<String>,
}

impl ClusterOptions {
    /// Whether `--profile` is given.
    pub fn has_profile_flag(&self) -> bool {
        self.profile_to_use.is_some()
    }

    /// Sets up the TLS and the token of this process, and returns the addresses to try.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be used, or if the sources may be of different clusters.
    pub fn apply(&self, command: &CommandCluster) -> Result<Vec<String>, Failure> {
        if self.allow_plaintext_token || variable(PLAINTEXT_VARIABLE).is_some_and(|value| value == "true") {
            token::allow_plaintext();
        }
        let named_hosts = self.named_hosts(command);
        match self.choose_profile(command, variable)? {
            Some(path) => self.apply_profile(&path, named_hosts, &command.further_hosts),
            None => self.apply_variables(named_hosts),
        }
    }

    /// The addresses that replace those of the profile or the variable. Empty if there are none.
    fn named_hosts(&self, command: &CommandCluster) -> Vec<String> {
        if !self.hosts_to_try.is_empty() {
            connect::hosts_to_try(self.hosts_to_try.clone(), "")
        } else if self.has_profile_flag() {
            Vec::new()
        } else {
            command.project_hosts.clone()
        }
    }

    /// The path of the profile to use, if there is one. `read_variable` reads a variable.
    fn choose_profile(
        &self,
        command: &CommandCluster,
        read_variable: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Option<PathBuf>, Failure> {
        if let Some(path) = self.profile_to_use.as_ref().or(command.project_profile.as_ref()) {
            return Ok(Some(path.clone()));
        }
        let Some(path) = read_variable(PROFILE_VARIABLE) else { return Ok(None) };
        // Nothing tells which variable was set last, so either choice could surprise.
        let rivals: Vec<&str> = SINGLE_VARIABLES.into_iter().filter(|name| read_variable(name).is_some()).collect();
        if !rivals.is_empty() {
            let rivals = rivals.join(" ");
            return Err(Failure::usage(format!(
                "{PROFILE_VARIABLE} is set together with {rivals}, and they may be of different clusters\n  what to do: \
                 run `unset {rivals}` to use the profile, or `unset {PROFILE_VARIABLE}` to do without it"
            )));
        }
        Ok(Some(PathBuf::from(path)))
    }

    fn apply_variables(&self, named_hosts: Vec<String>) -> Result<Vec<String>, Failure> {
        // An empty flag turns its variable off.
        let path_of = |flag: Option<&str>, name: &str| match flag {
            Some(_) => flag_path(flag),
            None => variable(name).map(PathBuf::from),
        };
        let ca = path_of(self.tls_ca.as_deref(), CA_VARIABLE).as_deref().map(secure::read_pem).transpose()?;
        let cert_file = path_of(self.tls_cert.as_deref(), CERT_VARIABLE);
        let key_file = path_of(self.tls_key.as_deref(), KEY_VARIABLE);
        secure::configure(ca.as_ref(), cert_file.as_deref(), key_file.as_deref())?;
        if let Some(user) = &self.test_user {
            token::become_test_user(user)?;
        } else {
            let token_file = self.token_file.clone().or_else(|| variable(TOKEN_FILE_VARIABLE).map(PathBuf::from));
            token::load(token_file.as_deref())?;
        }
        Ok(connect::hosts_to_try(named_hosts, &variable(HOST_VARIABLE).unwrap_or_default().to_string_lossy()))
    }

    fn apply_profile(
        &self,
        path: &Path,
        named_hosts: Vec<String>,
        further_hosts: &[String],
    ) -> Result<Vec<String>, Failure> {
        let file = ProfileFile::read(path).map_err(|error| Failure::usage(chain(&*error)))?;
        let hosts = if named_hosts.is_empty() { hosts_of(&file)? } else { named_hosts };
        if let Some(host) = hosts.iter().chain(further_hosts).find(|host| self.would_leak_token(&file.profile, host)) {
            return Err(Failure::usage(format!(
                "the profile {} does not list {host:?}, and no CA of the profile verifies that host, so it does not get \
                 the profile's token\n  what to do: if the host is of the same cluster, add it to `hosts` in the \
                 profile. Otherwise use its cluster's profile, or give its token with --token-file",
                file.path.display()
            )));
        }
        self.apply_tls_of(&file)?;
        self.apply_token_of(&file)?;
        profile::set_current(file);
        Ok(hosts)
    }

    /// Whether the profile's token could reach another cluster at `host`. It cannot if the profile's CA verifies the
    /// host, because the handshake comes first.
    fn would_leak_token(&self, profile: &Profile, host: &str) -> bool {
        let sends_its_token = profile.has_token() && self.token_file.is_none() && self.test_user.is_none();
        let uses_its_ca = profile.has_ca() && flag_path(self.tls_ca.as_deref()).is_none();
        sends_its_token && !uses_its_ca && !profile.hosts.iter().any(|listed| listed == host)
    }

    fn apply_tls_of(&self, file: &ProfileFile) -> Result<(), Failure> {
        let profile = &file.profile;
        // An empty flag, as from a script's unset variable, must not turn the profile's TLS off.
        let ca = match flag_path(self.tls_ca.as_deref()).or_else(|| profile.ca_file.clone()) {
            Some(ca_file) => Some(secure::read_pem(&ca_file)?),
            None => profile.ca.as_ref().map(|text| Pem::from_text(&format!("`ca` of {}", file.path.display()), text)),
        };
        let cert_file = flag_path(self.tls_cert.as_deref());
        let key_file = flag_path(self.tls_key.as_deref());
        if cert_file.is_some() || key_file.is_some() {
            secure::configure(ca.as_ref(), cert_file.as_deref(), key_file.as_deref())
        } else {
            secure::configure(ca.as_ref(), profile.cert_file.as_deref(), profile.key_file.as_deref())
        }
    }

    fn apply_token_of(&self, file: &ProfileFile) -> Result<(), Failure> {
        if let Some(user) = &self.test_user {
            return token::become_test_user(user);
        }
        if let Some(token_file) = &self.token_file {
            return token::load(Some(token_file));
        }
        if let Some(text) = &file.profile.token {
            return token::set(&format!("`token` of {}", file.path.display()), text);
        }
        let Some(token_file) = &file.profile.token_file else { return Ok(()) };
        // The message lacks the key's value, which may be the token itself by mistake.
        let source = format!("the `token_file` of {}", file.path.display());
        let text = input::text(token_file).map_err(|error| Failure::usage(format!("cannot read {source}: {error}")))?;
        token::set(&source, &text)
    }
}

/// The value of a variable. An empty one counts as unset.
fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// The file that a flag names. An empty flag names none.
fn flag_path(flag: Option<&str>) -> Option<PathBuf> {
    flag.filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// The addresses of a profile. It never falls back to the default host, which may be of another cluster.
///
/// A recovery file does, because it has no addresses. Its CA keeps its token from any other cluster.
fn hosts_of(file: &ProfileFile) -> Result<Vec<String>, Failure> {
    if file.is_recovery_file {
        return Ok(connect::hosts_to_try(Vec::new(), ""));
    }
    let path = file.path.display();
    let hosts = &file.profile.hosts;
    if hosts.is_empty() {
        return Err(Failure::usage(format!("the profile {path} has no `hosts`: name a host with --host ADDR")));
    }
    if let Some(position) = hosts.iter().position(|host| connect::port_of(host).is_err()) {
        return Err(Failure::usage(format!(
            "entry {} of `hosts` in {path} is not an address: write HOST:PORT, for example 127.0.0.1:7400",
            position + 1
        )));
    }
    Ok(hosts.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses a profile while each variable in `names` has its own name as its value.
    fn choose(options: &ClusterOptions, command: &CommandCluster, names: &[&str]) -> Result<Option<PathBuf>, Failure> {
        options.choose_profile(command, |name| names.contains(&name).then(|| OsString::from(name)))
    }

    #[test]
    fn the_flag_comes_before_the_project_and_that_before_the_variable() {
        let no_flags = ClusterOptions::default();
        let flag = ClusterOptions { profile_to_use: Some("flag".into()), ..ClusterOptions::default() };
        let no_project = CommandCluster::default();
        let project = CommandCluster { project_profile: Some("project".into()), ..CommandCluster::default() };
        let both = [PROFILE_VARIABLE, HOST_VARIABLE];
        assert_eq!(choose(&flag, &project, &both).unwrap(), Some(PathBuf::from("flag")));
        assert_eq!(choose(&no_flags, &project, &both).unwrap(), Some(PathBuf::from("project")));
        assert_eq!(choose(&no_flags, &no_project, &[PROFILE_VARIABLE]).unwrap(), Some(PathBuf::from(PROFILE_VARIABLE)));
        assert_eq!(choose(&no_flags, &no_project, &[HOST_VARIABLE]).unwrap(), None);
    }

    #[test]
    fn the_variable_of_a_profile_is_refused_beside_any_that_it_replaces() {
        for name in SINGLE_VARIABLES {
            let chosen = choose(&ClusterOptions::default(), &CommandCluster::default(), &[PROFILE_VARIABLE, name]);
            assert!(chosen.unwrap_err().message.contains(&format!("`unset {name}`")), "{name}");
        }
    }

    #[test]
    fn flags_come_before_the_hosts_of_a_project() {
        let project = CommandCluster { project_hosts: vec!["a:1".to_owned()], ..CommandCluster::default() };
        let host = ClusterOptions { hosts_to_try: vec!["b:2,c:3".to_owned()], ..ClusterOptions::default() };
        let profile = ClusterOptions { profile_to_use: Some("flag".into()), ..ClusterOptions::default() };
        assert_eq!(ClusterOptions::default().named_hosts(&project), ["a:1"]);
        assert_eq!(host.named_hosts(&project), ["b:2", "c:3"]);
        assert!(profile.named_hosts(&project).is_empty());
    }

    #[test]
    fn only_a_recovery_file_falls_back_to_the_default_host() {
        let recovery = ProfileFile { path: "a.toml".into(), is_recovery_file: true, profile: Profile::default() };
        assert_eq!(hosts_of(&recovery).unwrap(), ["127.0.0.1:7400"]);
        let profile = ProfileFile { is_recovery_file: false, ..recovery };
        assert!(hosts_of(&profile).unwrap_err().message.contains("has no `hosts`"));
    }

    #[test]
    fn a_token_goes_only_to_hosts_that_its_profile_lists_or_verifies() {
        let plain = Profile { hosts: vec!["a:1".to_owned()], token: Some("secret".to_owned()), ..Profile::default() };
        let with_ca = Profile { ca_file: Some("ca.pem".into()), ..plain.clone() };
        let no_flags = ClusterOptions::default();
        let other_ca = ClusterOptions { tls_ca: Some("other.pem".to_owned()), ..ClusterOptions::default() };
        let other_token = ClusterOptions { token_file: Some("other".into()), ..ClusterOptions::default() };
        assert!(no_flags.would_leak_token(&plain, "b:2"));
        assert!(other_ca.would_leak_token(&with_ca, "b:2"));
        assert!(!no_flags.would_leak_token(&plain, "a:1"));
        assert!(!no_flags.would_leak_token(&with_ca, "b:2"));
        assert!(!other_token.would_leak_token(&plain, "b:2"));
    }
}
