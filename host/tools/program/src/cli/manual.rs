//! `telegraft completions` and `man-pages`: the command line's help, for shells and for `man`.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use clap::{Args, Command, ValueEnum};
use clap_complete::Shell;
use clap_mangen::{
    Man,
    roff::{Roff, bold, roman},
};
use serde_json::json;
use telegraft_cli_base::{
    failure::Failure,
    output::{Output, counted, quoted},
    streams::check_stdout,
};

/// The program's name.
const PROGRAM: &str = "telegraft";

/// `telegraft completions`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft completions bash > ~/.local/share/bash-completion/completions/telegraft
  telegraft completions zsh > ~/.zfunc/_telegraft         a folder in $fpath
  telegraft completions fish > ~/.config/fish/completions/telegraft.fish

The Debian package installs all three.")]
pub struct CompletionsArgs {
    /// The shell
    shell: KnownShell,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum KnownShell {
    Bash,
    Zsh,
    Fish,
}

/// `telegraft man-pages`
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  telegraft man-pages ~/.local/share/man/man1")]
pub struct ManPagesArgs {
    /// Folder for the pages; it is created if it does not exist
    #[arg(value_name = "DIR")]
    folder: PathBuf,
}

/// Prints the script with which a shell completes the commands and options of `program`.
pub fn completions(program: &Command, args: &CompletionsArgs) -> Result<(), Failure> {
    let shell = match args.shell {
        KnownShell::Bash => Shell::Bash,
        KnownShell::Zsh => Shell::Zsh,
        KnownShell::Fish => Shell::Fish,
    };
    // The generator would offer hidden commands too.
    let mut offered = Command::new(PROGRAM)
        .version(env!("CARGO_PKG_VERSION"))
        .args(program.get_arguments().cloned())
        .subcommands(visible_subcommands(program).cloned());
    // The generator panics if it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut offered, PROGRAM, &mut script);
    check_stdout(io::stdout().lock().write_all(&script));
    Ok(())
}

/// Writes one page for `program`, and one for each of its commands.
pub fn man_pages(program: Command, args: &ManPagesArgs, output: Output) -> Result<(), Failure> {
    let mut program = program.disable_help_subcommand(true);
    program.build();
    let mut files = Vec::new();
    fs::create_dir_all(&args.folder)
        .and_then(|()| write_pages(&program, None, &args.folder, &mut files))
        .map_err(|error| Failure::refused(format!("cannot write man pages to {}: {error}", quoted(&args.folder))))?;
    if output.json {
        return output.json(&json!({ "files": files }));
    }
    output.line(&format!("wrote {} to {}", counted(files.len() as u64, "man page"), quoted(&args.folder)));
    Ok(())
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set())
}

/// Writes the pages of `command` and of its subcommands, and adds their names to `files`.
fn write_pages(command: &Command, parent: Option<&str>, folder: &Path, files: &mut Vec<String>) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or(PROGRAM);
    let file = format!("{name}.1");
    fs::write(folder.join(&file), render_page(command, name, parent)?)?;
    files.push(file);
    visible_subcommands(command).try_for_each(|inner| write_pages(inner, Some(name), folder, files))
}

/// Renders the man page of one command as roff. `parent` is the page to which SEE ALSO refers, if there is one.
fn render_page(command: &Command, name: &str, parent: Option<&str>) -> io::Result<Vec<u8>> {
    let man = Man::new(command.clone());
    // The library's title omits an empty date, which moves the fields after it.
    let version = env!("CARGO_PKG_VERSION");
    let title =
        format!(".TH {} 1 \"\" \"Telegraft {version}\" \"Telegraft Manual\"\n.ad l\n.nh\n", name.to_uppercase());
    let mut page = title.into_bytes();
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if visible_subcommands(command).next().is_some() {
        man.render_subcommands_section(&mut page)?;
    }
    let mut rest = Roff::new();
    if let Some(text) = command.get_after_long_help().or_else(|| command.get_after_help()) {
        render_after_help(&text.to_string(), &mut rest);
    }
    if let Some(parent) = parent {
        rest.control("SH", ["SEE ALSO"]).text([bold(parent), roman("(1)")]);
    }
    rest.to_writer(&mut page)?;
    Ok(page)
}

/// Converts the text after a command's options. A line such as `Examples:` begins a section, and indented lines keep
/// their layout; the library would join them into one paragraph.
fn render_after_help(text: &str, roff: &mut Roff) {
    let mut in_notes = false;
    for line in text.lines() {
        if line.starts_with(' ') {
            roff.control("nf", []).text([roman(line)]).control("fi", []);
        } else if let Some(heading) = line.strip_suffix(':').filter(|heading| heading.split(' ').count() <= 2) {
            roff.control("SH", [heading.to_uppercase().as_str()]);
            in_notes = false;
        } else if line.is_empty() {
            roff.control("PP", []);
        } else {
            if !std::mem::replace(&mut in_notes, true) {
                roff.control("SH", ["NOTES"]);
            }
            roff.text([roman(line)]);
        }
    }
}
