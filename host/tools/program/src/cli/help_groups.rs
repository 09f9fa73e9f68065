//! The list of commands in `telegraft --help`, grouped by task.

use std::fmt::Write as _;

use clap::{Command, builder::StyledStr};

const GROUPS: [(&str, &str); 5] = [
    ("Commands for applications", "new dev deploy module request query call watch logs"),
    ("Commands for machines", "machine template rollout setting destination secret webhook"),
    ("Commands for data", "sql import export backup restore"),
    ("Commands for clusters", "serve config cluster status top host debug bench"),
    ("Commands for access control", "certs token role grant signer whoami audit"),
];

/// Replaces the program's list of commands by one list for each group. A command that is in no group is meant for
/// scripts and packages: it is not listed, but still has its own help and its man page.
pub fn with_grouped_help(program: Command) -> Command {
    let mut lists = StyledStr::new();
    for (heading, names) in GROUPS {
        let commands = names
            .split(' ')
            .filter_map(|name| Some(Command::new(name).about(program.find_subcommand(name)?.get_about()?.clone())));
        let mut group = Command::new("")
            .subcommands(commands)
            .subcommand_help_heading(heading)
            .disable_help_flag(true)
            .disable_help_subcommand(true)
            .max_term_width(120)
            .help_template("{all-args}");
        let _ = writeln!(lists, "{}", group.render_help().ansi());
    }
    let template =
        format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{{all-args}}{{after-help}}", lists.ansi());
    program
        .mut_subcommands(|command| command.hide(true))
        .help_template(template)
        .override_usage("telegraft [OPTIONS] <COMMAND>")
}
