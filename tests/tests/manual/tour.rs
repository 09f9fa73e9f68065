//! Runs the commands of the README and of the start page in an empty folder, as a reader types them.
//!
//! Each line of a block `sh` is a command, unless it ends with a backslash. A block `text` has lines that the last
//! command prints, with `…` for any text. Only the ports differ from the page, and `PID` stands for the leader's
//! process. After a line `<!-- test: fails -->`, the next command must exit with 1.

use std::{
    env, fs, mem,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use telegraft_tests::{
    command::{Ran, until_end_within},
    dev::DevPorts,
    host,
    polling::{PATIENCE, until},
    process,
    repository::in_repository,
};

/// The last line that `telegraft dev` prints when the cluster runs.
const READY: &str = "stop with Ctrl-C";

/// The time after which a command counts as hanging. A module's first build downloads packages, which can take minutes.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(900);

/// A reader's terminals.
struct Reader {
    ports: DevPorts,
    folder: tempfile::TempDir,
    /// The `export` commands so far.
    exports: String,
    dev: Option<Child>,
    /// What the last command has printed.
    printed: String,
    /// The exit code that the next command must have.
    expected_code: i32,
}

impl Reader {
    fn with_own_ports(&self, text: &str) -> String {
        let own = |text: String, host: u16| {
            text.replace(&format!("127.0.0.1:74{host}0"), &format!("127.0.0.1:{}", self.ports.base() + host * 10))
        };
        (0..3).fold(text.to_owned(), own)
    }

    fn shell(&self, line: &str) -> Result<Command> {
        let programs = host::binary()?.with_file_name("");
        let mut shell = Command::new("bash");
        let default = self.with_own_ports("export TELEGRAFT_HOST=127.0.0.1:7400");
        shell.args(["-euo", "pipefail", "-c", &format!("{default}\n{}{line}", self.exports)]);
        shell.env("PATH", format!("{}:{}", programs.display(), env::var("PATH")?)).current_dir(self.folder.path());
        Ok(shell)
    }

    async fn run(&self, line: &str) -> Result<Ran> {
        let mut shell = self.shell(line)?;
        shell.stdout(Stdio::piped()).stderr(Stdio::piped());
        until_end_within(shell.into(), line, COMMAND_TIME_MAX).await
    }

    async fn start_dev(&mut self, line: &str) -> Result<String> {
        let mut shell = self.shell(&format!("exec {line} --base-port {} >dev.out 2>&1", self.ports.base()))?;
        process::prepare(&mut shell);
        self.dev = Some(process::spawn(shell)?);
        until("the cluster of `telegraft dev`", PATIENCE, async || {
            let printed = fs::read_to_string(self.folder.path().join("dev.out"))?;
            ensure!(printed.contains(READY), "{printed}");
            Ok(printed)
        })
        .await
    }

    /// Kills the leader, and waits for the election, which is over before a reader has typed the next command.
    async fn kill_leader(&self, line: &str) -> Result<()> {
        let table = fs::read_to_string(self.folder.path().join("dev.out"))?;
        let row = table.lines().find(|row| row.contains("(leader)")).context("no leader")?;
        let process = row.split_whitespace().rev().nth(1).context("no process")?.parse::<u32>()?;
        let killed = self.run(&line.replace("PID", &process.to_string())).await?;
        ensure!(killed.code == 0, "{killed:?}");
        let read = "telegraft --json sql 'SELECT 1' --consistency linearizable";
        until("a new leader", PATIENCE, async || self.run(read).await?.json().map(drop)).await
    }

    async fn types(&mut self, line: &str) -> Result<()> {
        let line = self.with_own_ports(line.split(" # ").next().unwrap_or(line).trim());
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["export", ..] => self.exports += &format!("{line}\n"),
            ["telegraft", "dev", ..] => self.printed = self.start_dev(&line).await?,
            ["kill", ..] => self.kill_leader(&line).await?,
            ["make", task] => {
                let makefile = fs::read_to_string(in_repository("Makefile"))?;
                ensure!(makefile.contains(&format!("\n{task}:")), "the Makefile has no such task");
                let steps = fs::read_to_string(in_repository(".ci/run"))?;
                let is_run = |step: &str| steps.contains(&format!("\nstep {step}\n"));
                ensure!(is_run(task) || is_run(&format!("{task}-check")), ".ci/run does not run this task");
            }
            _ => {
                let ran = self.run(&line).await?;
                let expected_code = mem::take(&mut self.expected_code);
                ensure!(ran.code == expected_code, "{ran:?}");
                self.printed = ran.stdout + &ran.stderr;
            }
        }
        Ok(())
    }

    fn sees(&self, line: &str) -> Result<()> {
        let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let wanted = self.with_own_ports(line);
        let printed = words(&self.printed);
        let rest = wanted.split('…').try_fold(printed.as_str(), |rest, part| Some(rest.split_once(&words(part))?.1));
        rest.map(drop).with_context(|| format!("the command has printed:\n{}", self.printed))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if let Some(mut dev) = self.dev.take() {
            // Its hosts end with it.
            let _ = dev.kill().and_then(|()| dev.wait());
        }
    }
}

async fn follow(page: &str) -> Result<()> {
    let ports = DevPorts::reserve()?;
    let folder = tempfile::tempdir()?;
    let mut reader =
        Reader { ports, folder, exports: String::new(), dev: None, printed: String::new(), expected_code: 0 };
    let mut block = "";
    let mut command = String::new();
    let text = fs::read_to_string(in_repository(page))?;
    for (number, line) in (1..).zip(text.lines()) {
        let place = || format!("{page}:{number}: {line}");
        ensure!(!block.is_empty() || !line.starts_with("    "), "{}: a command needs a block `sh`", place());
        match (line.strip_prefix("```"), block) {
            (Some(language), _) => block = language,
            (None, "sh") => {
                command.push_str(line.trim_end_matches('\\'));
                if !line.ends_with('\\') {
                    reader.types(&mem::take(&mut command)).await.with_context(place)?;
                }
            }
            (None, "text") => reader.sees(line).with_context(place)?,
            _ if line == "<!-- test: fails -->" => reader.expected_code = 1,
            _ => {}
        }
    }
    ensure!(reader.dev.is_some(), "{page} starts no cluster");
    Ok(())
}

/// The installation changes the computer, so only `make install-check` runs it.
#[test]
fn the_check_of_the_installation_runs_the_manuals_command() -> Result<()> {
    let page = fs::read_to_string(in_repository("docs/operating/install.md"))?;
    let command = page.lines().find(|line| line.starts_with("cargo install")).context("the page has no command")?;
    let check = fs::read_to_string(in_repository("tests/install/check"))?;
    ensure!(check.contains(&command.replace("URL", "\"$url\"")), "`make install-check` does not run: {command}");
    Ok(())
}

#[tokio::test]
async fn the_commands_of_the_readme_work() -> Result<()> {
    follow("README.md").await
}

#[tokio::test]
async fn the_commands_of_the_start_page_work() -> Result<()> {
    follow("docs/start.md").await
}
