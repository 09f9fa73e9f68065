//! `telegraft serve` and `config`: run one host in this process, or print its settings. The flags are generated from
//! the list of keys, so every key has one.

use std::{io::IsTerminal, os::unix::process::CommandExt as _, path::PathBuf, sync::LazyLock};

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use nix::sys::stat::{Mode, umask};
use serde_json::json;
use telegraft_cli_base::{failure::Failure, output::Output, streams::stderr_line};
use telegraft_config::settings::{
    Exposed, KEYS, Key, LoadedSettings, LogFormat, Settings, Sources, TelemetrySettings, load,
};
use telegraft_ports::chain;
use telegraft_server::{RecentLines, Restart, SetupMistake, stderr_for_log, with_present_targets};
use tracing_appender::non_blocking::WorkerGuard;
use tracing_subscriber::{EnvFilter, fmt::writer::MakeWriterExt as _};

/// The flags of all settings.
#[derive(Clone, Debug, Default)]
pub struct SettingFlags {
    given: Vec<(String, String)>,
}

/// The flag of one setting.
struct SettingFlag {
    key: &'static Key,
    name: String,
    help: String,
}

/// The flags of all keys. They are static, because clap needs text that lives as long as the program.
static FLAGS: LazyLock<Vec<SettingFlag>> = LazyLock::new(|| {
    let defaults = toml::Value::try_from(Settings::default()).ok();
    KEYS.iter()
        .map(|key| {
            let default =
                defaults.as_ref().and_then(|all| key.path.split('.').try_fold(all, |table, name| table.get(name)));
            let default = match default {
                None | Some(toml::Value::Array(_) | toml::Value::Table(_)) => String::new(),
                Some(toml::Value::String(text)) => format!(" [default: {text}]"),
                Some(other) => format!(" [default: {other}]"),
            };
            SettingFlag { key, name: key.flag(), help: format!("{}{default} [env: {}]", key.help, key.variable()) }
        })
        .collect()
});

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for key in KEYS {
            if let Some(value) = matches.get_one::<String>(key.path) {
                self.given.push((key.path.to_owned(), value.clone()));
            }
        }
        Ok(())
    }
}

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        FLAGS.iter().fold(command, |command, SettingFlag { key, name, help }| {
            let argument = Arg::new(key.path).long(name.as_str()).value_name(key.shape).help(help.as_str());
            command.arg(argument.help_heading("Configuration (flag > variable > file > default)"))
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// The sources of a host's settings.
#[derive(Args, Clone, Debug)]
pub struct SettingArgs {
    /// Configuration file (TOML); `telegraft config` prints one with all keys
    #[arg(long, value_name = "FILE", env = "TELEGRAFT_CONFIG")]
    config: Option<PathBuf>,
    #[command(flatten)]
    flags: SettingFlags,
}

impl SettingArgs {
    /// Loads the settings, and prints warnings about them.
    pub fn load(&self) -> Result<LoadedSettings, Failure> {
        let mut sources = Sources::from_process(self.config.clone());
        sources.flags = self.flags.given.clone();
        let loaded = load(&sources)?;
        for warning in &loaded.warnings {
            stderr_line(format_args!("warning: {warning}"));
        }
        Ok(loaded)
    }
}

/// `telegraft serve`
#[derive(Args, Debug)]
pub struct ServeArgs {
    #[command(flatten)]
    settings: SettingArgs,
    /// End immediately when the parent process, which has this id, ends
    #[arg(long, value_name = "PID", hide = true)]
    end_with: Option<i32>,
    /// Only for tests of upgrades: adds this text to the engine's name, so that the host behaves like one of another
    /// version
    #[arg(long, value_name = "TEXT", hide = true)]
    test_engine: Option<String>,
}

/// Runs one host until it is told to stop.
pub fn serve(args: &ServeArgs) -> Result<(), Failure> {
    if let Some(parent) = args.end_with {
        // So that no host of `dev` keeps running unnoticed.
        telegraft_ports::parent::exit_with_parent(parent).map_err(|error| Failure::refused(error.to_string()))?;
    }
    if let Some(suffix) = &args.test_engine {
        telegraft_machine::rename_engine(suffix);
    }
    telegraft_machine::check_sqlite().map_err(|fault| Failure::refused(fault.to_string()))?;
    // A host cannot make every data folder private, such as a volume that belongs to root.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let loaded = args.settings.load()?;
    let queue = start_log(&loaded.settings.telemetry)?;
    // The path is needed for a restart. It is determined now, because it is no longer known once an upgrade has
    // replaced the file.
    let program = std::env::current_exe();
    match telegraft_server::serve(loaded) {
        Err(error) if error.is::<Restart>() => {
            // This writes the queued log lines, which `exec` would lose.
            drop(queue);
            let error = program.map_or_else(|unknown| unknown, run_again);
            Err(Failure::refused(format!("the host stopped, and must be started again: {error}")))
        }
        // A supervisor does not start the host again after this exit code.
        Err(error) if error.is::<SetupMistake>() || error.is::<Exposed>() => Err(Failure::usage(chain(&*error))),
        ended => ended.map_err(|error| Failure::refused(format!("the host stopped: {}", chain(&*error)))),
    }
}

/// Runs the program from its beginning in this process, so that no supervisor is needed. Returns only if that fails.
fn run_again(program: PathBuf) -> std::io::Error {
    let mut arguments = std::env::args_os();
    std::process::Command::new(program).arg0(arguments.next().unwrap_or_default()).args(arguments).exec()
}

/// Starts the host's log, on stderr. Dropping the result writes the lines that are still queued.
fn start_log(telemetry: &TelemetrySettings) -> Result<Option<WorkerGuard>, Failure> {
    // The check of the settings has already parsed the level.
    let filter = EnvFilter::try_new(with_present_targets(&telemetry.log_level))
        .map_err(|error| Failure::usage(format!("telemetry.log_level: {error}")))?;
    let (stderr, queue) = stderr_for_log();
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(stderr.and((|| RecentLines).with_filter(RecentLines::keeps)))
        // Otherwise the logger would report a closed stderr on stderr, and panic.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal());
    let started = match telemetry.log_format {
        LogFormat::Text => lines.try_init(),
        LogFormat::Json => lines.json().flatten_event(true).try_init(),
    };
    started.map(|()| queue).map_err(|error| Failure::refused(format!("cannot start the log: {error}")))
}

/// Prints the effective settings, in the format of a settings file that has the same effect as their sources.
pub fn config(args: &SettingArgs, output: Output) -> Result<(), Failure> {
    let loaded = args.load()?;
    if output.json {
        let origins: serde_json::Map<_, _> =
            loaded.origins.iter().map(|(key, origin)| ((*key).to_owned(), json!(origin.to_string()))).collect();
        return output.json(&json!({ "settings": loaded.settings, "origins": origins }));
    }
    let text = toml::to_string(&loaded.settings)
        .map_err(|error| Failure::refused(format!("cannot print the configuration as TOML: {error}")))?;
    if !loaded.origins.is_empty() {
        output.line("# Changed from the defaults:");
        for (key, origin) in &loaded.origins {
            output.line(&format!("#   {key} (from {origin})"));
        }
        output.line("");
    }
    output.line(with_comments(&text, &loaded).trim_end());
    Ok(())
}

/// Adds each key's description to a settings file, as a comment above the key.
///
/// A key that no source has becomes a comment too. As a value, it would count as the operator's decision, and override
/// both what the cluster stores and the defaults that follow from other keys.
fn with_comments(text: &str, loaded: &LoadedSettings) -> String {
    let mut table = String::new();
    let mut described = String::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            table = format!("{name}.");
        }
        let path = line.split_once(" = ").map(|(name, _)| format!("{table}{name}"));
        if let Some(key) = KEYS.iter().find(|key| Some(key.path) == path.as_deref()) {
            described.push_str(&format!("# {}\n", key.help));
            if !loaded.origins.contains_key(key.path) {
                described.push('#');
            }
        }
        described.push_str(line);
        described.push('\n');
    }
    described
}
