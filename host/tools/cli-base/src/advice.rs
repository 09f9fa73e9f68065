//! Completes the commands that a message advises, such as `telegraft logs`, with the flags for the right machine or
//! cluster. The author of a message often cannot do that: a module does not know the name of its machine, and a
//! rejection must have the same text under every name.

use telegraft_proto::Selector;

/// The commands that are about the default machine unless they name another one.
const SINGLE_MACHINE_COMMANDS: &[&str] = &[
    "call",
    "destination allow",
    "export",
    "logs",
    "machine alarms",
    "machine backfills",
    "machine calls",
    "machine events",
    "machine explain",
    "machine history",
    "machine limits",
    "module activate",
    "module list",
    "module prune",
    "module rollback",
    "module upload",
    "query",
    "request",
    "secret set",
    "sql",
    "watch",
];

/// The flag `--machine` for a name or a prefix, with a space before it. Empty for the default machine.
pub fn machine_flag(machines: &str) -> String {
    match machines {
        "" => String::new(),
        _ if Selector(machines).is_prefix() => format!(" --machine '{machines}'"),
        _ => format!(" --machine {machines}"),
    }
}

/// Adds `--machine` to each command between backticks that needs a machine and has none. If `machine` is a prefix, the
/// placeholder `NAME` is added instead, because not all of these commands take a prefix.
pub fn for_machine(text: &str, machine: &str) -> String {
    let flag = machine_flag(if Selector(machine).is_prefix() { "NAME" } else { machine });
    with_flags(text, |command| if lacks_machine(command) { flag.as_str() } else { "" })
}

/// Appends flags to each command between backticks. `flags_of` gets the command without the program's name, and returns
/// the flags with a space before them.
pub fn with_flags<'f>(text: &str, flags_of: impl Fn(&str) -> &'f str) -> String {
    const BEGINNING: &str = "`telegraft ";
    // Each part but the first begins with a command, which ends at the next backtick.
    let complete_part = |(position, part): (usize, &str)| match part.split_once('`') {
        Some((command, rest)) if position > 0 => format!("{command}{}`{rest}", flags_of(command)),
        _ => part.to_owned(),
    };
    text.split(BEGINNING).enumerate().map(complete_part).collect::<Vec<_>>().join(BEGINNING)
}

/// Whether a command would go to the default machine because it names no other.
fn lacks_machine(command: &str) -> bool {
    let begins_command =
        |words: &&str| command.strip_prefix(*words).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '));
    SINGLE_MACHINE_COMMANDS.iter().any(begins_command)
        && !command.contains("--machine")
        && !command.contains("--defaults")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_lack_their_machine_get_it() {
        let text = "logs` fail: `telegraft logs` says why, and `telegraft sql --schema` what";
        let named =
            "logs` fail: `telegraft logs --machine a/b` says why, and `telegraft sql --schema --machine a/b` what";
        assert_eq!(for_machine(text, "a/b"), named);
        assert_eq!(for_machine(text, "a/*"), named.replace("a/b", "NAME"));
        assert_eq!(for_machine(text, ""), text);
        for complete in [named, "`telegraft machine list`", "`telegraft machine limits --defaults`", "`telegraft logs"]
        {
            assert_eq!(for_machine(complete, "c"), complete);
        }
    }
}
