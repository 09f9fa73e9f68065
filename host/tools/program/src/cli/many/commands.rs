//! Lists the commands that take a prefix of machines, and refuses a prefix for all others.

use clap::ArgMatches;
use telegraft_cli_base::failure::Failure;
use telegraft_directory::check_machines;

/// The commands that take a prefix, each with all of its subcommands.
const WITH_PREFIX: &[&str] = &[
    "backup",
    "destination",
    "grant",
    "logs",
    "machine alarms",
    "machine backfills",
    "machine calls",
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
    "rollout",
    "secret",
    "setting",
    "sql",
    "template",
    "token",
    "webhook",
];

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

/// Whether the command with these words takes a prefix.
pub fn takes_prefix(words: &[&str]) -> bool {
    WITH_PREFIX.iter().any(|command| words.starts_with(&command.split(' ').collect::<Vec<_>>()))
}

/// Checks the prefix of a parsed command line, if it has one.
///
/// # Errors
///
/// Fails if the prefix is malformed, or if the command takes none.
pub fn check_prefix(matches: &ArgMatches) -> Result<(), Failure> {
    let (words, innermost) = command_of(matches);
    let starred = |id: &str| innermost.try_get_one::<String>(id).ok().flatten().filter(|value| value.contains('*'));
    // The commands for a machine as a whole also take its name as an argument.
    let argument = if matches!(words[..], ["machine", _]) { starred("name") } else { None };
    let Some(selector) = starred("machine").or(argument) else { return Ok(()) };
    if takes_prefix(&words) {
        return check_machines(selector).map_err(Failure::usage);
    }
    Err(Failure::usage(format!(
        "`telegraft {}` takes no prefix of machines, such as {selector:?}\n  what to do: name one machine. These commands take a \
         prefix: {}",
        words.join(" "),
        WITH_PREFIX.join(", ")
    )))
}
