//! Declares which shared options each command takes, such as `--host` and `--machine`. A command's help lists only
//! those, and a command line with another one is refused.
//!
//! The parser still knows all shared options everywhere, because they may come before the command's name. Variables
//! such as `TELEGRAFT_HOST` are never refused, because a shell sets them for all commands.

use std::ffi::{OsStr, OsString};

use clap::{Arg, ArgMatches, Command, parser::ValueSource};
use telegraft_cli_base::failure::Failure;
use telegraft_directory::check_machines;

/// What a command works on. That decides which shared options it takes, apart from `--json`, which all take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Files or a host on this computer: no option.
    Local,
    /// A machine in a file: `--machine`.
    StoredMachine,
    /// A cluster that the command starts: `--timeout`.
    OwnCluster,
    /// A running cluster: `--timeout`, and the options that choose the cluster and the credentials.
    Cluster,
    /// A machine of a running cluster: all options.
    Machine,
    /// Like [`Self::Machine`], and `--machine` may be a prefix.
    Machines,
}

/// The commands of each scope. A command that is not listed has [`Scope::Cluster`].
const DECLARATIONS: [(Scope, &[&str]); 5] = [
    (
        Scope::Local,
        &[
            "backup list",
            "backup verify",
            "certs create",
            "certs renew",
            "certs revoke",
            "cluster recover",
            "completions",
            "config",
            "man-pages",
            "module build",
            "module example",
            "module inspect",
            "module new",
            "module sign",
            "module store",
            "module test",
            "module update",
            "new",
            "serve",
            "signer keygen",
            telegraft_wasm::CompilerProcess::ARGUMENT,
        ],
    ),
    (Scope::StoredMachine, &["backup inspect"]),
    (Scope::OwnCluster, &["bench etcd", "bench polls", "bench postgres", "dev"]),
    (
        Scope::Machine,
        &[
            "bench",
            "call",
            "cluster transfer-leader",
            "export",
            "host repair",
            "import",
            "machine explain",
            "machine history",
            "machine rebuild",
            "machine resume",
            "module client",
            "module list",
            "module rehearse",
            "query",
            "request",
            "status",
            "watch",
        ],
    ),
    (
        Scope::Machines,
        &[
            "backup",
            "cluster abandon-restore",
            "destination allow",
            "destination list",
            "destination remove",
            "grant set",
            "logs",
            "machine alarms",
            "machine alarms cancel",
            "machine alarms retry",
            "machine backfills",
            "machine calls",
            "machine calls cancel",
            "machine calls release",
            "machine calls retry",
            "machine calls show",
            "machine events",
            "machine limits",
            "machine list",
            "machine replicas",
            "machine shrink",
            "machine snapshot",
            "module activate",
            "module prune",
            "module remove",
            "module rollback",
            "module upload",
            "restore",
            "rollout list",
            "rollout show",
            "rollout watch",
            "secret list",
            "secret remove",
            "secret set",
            "setting list",
            "setting set",
            "setting unset",
            "sql",
            "template drop",
            "template list",
            "template set",
            "template show",
            "token create",
            "webhook create",
            "webhook list",
        ],
    ),
];

/// The form of a command whose own argument leaves it with fewer shared options: that argument, and the scope.
fn narrower_form(words: &[&str], arguments: &ArgMatches) -> Option<(&'static str, Scope)> {
    let has = |id: &str| is_any_given(arguments, &[id]);
    let has_value = |id: &str, value: &str| arguments.get_raw(id).into_iter().flatten().any(|given| given == value);
    let has_machine = |role: &OsStr| role.to_string_lossy().contains('@');
    Some(match words {
        ["backup"] if has("from") => ("--from", Scope::Local),
        ["bench"] if has("own_cluster") => ("--own-cluster", Scope::OwnCluster),
        ["bench"] if has("machines") || has_value("scenario", "many") => ("many", Scope::Cluster),
        ["cluster", "abandon-restore"] if has("machines") => ("NAME", Scope::Cluster),
        ["cluster", "recovery-file"] if has("new") => ("--new", Scope::Local),
        ["deploy"] if has("build_only") => ("--build-only", Scope::Local),
        ["grant", "set"] | ["token", "create"] if arguments.get_raw("roles").into_iter().flatten().all(has_machine) => {
            ("--role ROLE@MACHINE", Scope::Cluster)
        }
        ["host", "repair"] if has("replace") => ("--replace", Scope::Cluster),
        ["machine", "limits"] if has("defaults") => ("--defaults", Scope::Cluster),
        ["machine", "list"] | ["template", _] if has("prefix") => ("PREFIX", Scope::Cluster),
        ["machine", "rebuild" | "resume" | "shrink" | "snapshot"] if has("name") => ("NAME", Scope::Cluster),
        ["module", "client"] if has("file") => ("FILE", Scope::Local),
        ["restore"] if has("records") && !has("all") => ("--records", Scope::Cluster),
        ["rollout", "show" | "watch"] if has("number") => ("NUMBER", Scope::Cluster),
        ["status"] if has("may_stop") => ("--may-stop", Scope::Cluster),
        _ => return None,
    })
}

impl Scope {
    /// The scope of the command with these words, such as `["machine", "list"]`.
    pub fn of_command(words: &[&str]) -> Self {
        let is_named = |command: &&str| command.split(' ').eq(words.iter().copied());
        let declaration = DECLARATIONS.iter().find(|(_, commands)| commands.iter().any(is_named));
        declaration.map_or(Self::Cluster, |(scope, _)| *scope)
    }

    /// Whether the command calls the hosts that `--host` or a profile names.
    pub fn calls_cluster(self) -> bool {
        matches!(self, Self::Cluster | Self::Machine | Self::Machines)
    }

    fn takes(self, option: &Arg) -> bool {
        match option.get_id().as_str() {
            "json" => true,
            "machine" => matches!(self, Self::StoredMachine | Self::Machine | Self::Machines),
            "timeout" => self == Self::OwnCluster || self.calls_cluster(),
            _ => self.calls_cluster(),
        }
    }
}

/// The words of a parsed command, such as `["machine", "list"]`, and the arguments of its innermost subcommand.
pub fn command_of(matches: &ArgMatches) -> (Vec<&str>, &ArgMatches) {
    let mut words = Vec::new();
    let mut innermost = matches;
    while let Some((word, inner)) = innermost.subcommand() {
        words.push(word);
        innermost = inner;
    }
    (words, innermost)
}

/// Whether the command line gives one of these arguments, which the command need not have.
pub fn is_any_given(arguments: &ArgMatches, names: &[&str]) -> bool {
    let mut known = arguments.ids().map(clap::Id::as_str).filter(|id| names.contains(id));
    known.any(|id| arguments.value_source(id) == Some(ValueSource::CommandLine))
}

/// Checks the shared options of a command line that `program` has parsed, and returns the command's scope.
///
/// # Errors
///
/// Fails for an option that the command does not take, and for a prefix that is malformed or not taken.
pub fn check(program: &Command, matches: &ArgMatches) -> Result<Scope, Failure> {
    let (words, arguments) = command_of(matches);
    let command = format!("telegraft {}", words.join(" "));
    let (form, scope) = match narrower_form(&words, arguments) {
        Some((argument, scope)) => (format!("{command} {argument}"), scope),
        None => (command.clone(), Scope::of_command(&words)),
    };
    if let Some(unused) = shared_options(program).find(|option| !scope.takes(option) && is_set(option, arguments)) {
        let flag = unused.get_long().unwrap_or_default();
        return Err(Failure::usage(format!(
            "`{form}` takes no --{flag}, so nothing was done\n  what to do: leave --{flag} out, if the command does what you \
             want without it. `{command} --help` says what it does"
        )));
    }
    check_prefix(&words, arguments)?;
    Ok(scope)
}

/// Checks that the words of a command line have `--machine` at most once. The parser refuses a repetition only within
/// one subcommand. Otherwise it keeps the last value, and no trace of the others.
///
/// # Errors
///
/// Fails if the option is repeated.
pub fn check_single_machine(words: impl Iterator<Item = OsString>) -> Result<(), Failure> {
    let is_machine = |word: &OsString| word.to_string_lossy().split('=').next() == Some("--machine");
    if words.take_while(|word| word != "--").filter(is_machine).count() > 1 {
        return Err(Failure::usage(
            "--machine is given several times, so nothing was done\n  what to do: give it once",
        ));
    }
    Ok(())
}

fn shared_options(program: &Command) -> impl Iterator<Item = &Arg> {
    program.get_arguments().filter(|argument| argument.is_global_set())
}

/// Whether the command line gives the option a value. An empty one, as in `--ca ''`, only turns a variable off.
fn is_set(option: &Arg, arguments: &ArgMatches) -> bool {
    let id = option.get_id().as_str();
    is_any_given(arguments, &[id]) && arguments.get_raw(id).into_iter().flatten().any(|value| !value.is_empty())
}

fn check_prefix(words: &[&str], arguments: &ArgMatches) -> Result<(), Failure> {
    let starred = |id: &str| arguments.try_get_one::<String>(id).ok().flatten().filter(|value| value.contains('*'));
    // The commands for a machine as a whole also take its name as an argument.
    let argument = if matches!(words, ["machine", _]) { starred("name") } else { None };
    let Some(selector) = starred("machine").or(argument) else { return Ok(()) };
    if Scope::of_command(words) == Scope::Machines {
        return check_machines(selector).map_err(Failure::usage);
    }
    Err(Failure::usage(format!(
        "`telegraft {}` takes no prefix of machines, such as {selector:?}\n  what to do: name one machine",
        words.join(" ")
    )))
}

/// Makes the help of each command of `program` list only the shared options that the command takes.
pub fn with_own_options_in_help(program: Command) -> Command {
    let options: Vec<Arg> = shared_options(&program).cloned().collect();
    program.mut_subcommands(|command| with_options(command, &[], &options))
}

/// Gives a command and its subcommands their own copies of the options, which replace the inherited ones.
fn with_options(command: Command, parents: &[&str], options: &[Arg]) -> Command {
    let name = command.get_name().to_owned();
    let words = [parents, &[name.as_str()]].concat();
    let scope = Scope::of_command(&words);
    let mut command = command.mut_subcommands(|inner| with_options(inner, &words, options));
    for option in options {
        let is_listed = if command.is_subcommand_required_set() {
            command.get_subcommands().any(|inner| lists_option(inner, option))
        } else {
            scope.takes(option)
        };
        let mut copy = option.clone().hide(!is_listed);
        if option.get_id() == "machine" {
            copy = with_machine_help(copy, scope);
        }
        command = command.arg(copy);
    }
    command
}

fn lists_option(command: &Command, option: &Arg) -> bool {
    command.get_arguments().any(|own| own.get_id() == option.get_id() && !own.is_hide_set())
}

/// Lets the help of `--machine` say whether the command takes a prefix.
fn with_machine_help(option: Arg, scope: Scope) -> Arg {
    match scope {
        Scope::StoredMachine | Scope::Machine => option.help("Name of the machine that the command is about"),
        Scope::Machines => option.help("Name of the machine that the command is about, or 'PREFIX*' or '*' for many"),
        Scope::Local | Scope::OwnCluster | Scope::Cluster => option,
    }
}

/// The names of all declared commands.
#[cfg(test)]
pub fn declared_commands() -> impl Iterator<Item = &'static str> {
    DECLARATIONS.iter().flat_map(|(_, commands)| commands.iter().copied())
}
