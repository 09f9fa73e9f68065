//! Keeps Vite's server running for the page of `telegraft dev`. The server ends when its standard input is closed, and
//! so also if this process is killed.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use serde_json::json;
use telegraft_cli_base::{failure::Failure, files};
use telegraft_project::file::ProjectFile;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::timeout,
};

/// Vite's port follows the three of the first host.
const PORT_OFFSET: u16 = 3;
/// Time limit for Vite to listen: generous, for a cold start on a busy computer.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long Vite's plugins may take to stop.
const STOP_GRACE: Duration = Duration::from_secs(5);

/// The server, which runs while the project's page has the key `vite`.
pub struct Vite {
    host_port: u16,
    data: PathBuf,
    running: Option<(Child, ServerConfig)>,
}

/// What the server was started with. A change of either part needs a restart.
#[derive(PartialEq)]
struct ServerConfig {
    /// The argument of `vite.mjs`, in JSON.
    settings: String,
    /// The content of the project's `package.json`.
    package: String,
}

fn root_of(file: &ProjectFile) -> Option<&Path> {
    file.page.as_ref()?.get_ref().vite.as_deref()
}

impl Vite {
    /// A server in front of the host with this client port. It is not started yet. `data` is the absolute path of the
    /// hosts' folder.
    pub fn new(host_port: u16, data: PathBuf) -> Self {
        Self { host_port, data, running: None }
    }

    /// The port at which it serves a project's page, if it does.
    pub fn port_for(&self, file: &ProjectFile) -> Option<u16> {
        root_of(file).map(|_| self.host_port + PORT_OFFSET)
    }

    /// Whether it has ended by itself.
    pub fn has_ended(&mut self) -> bool {
        self.running.as_mut().is_some_and(|(child, _)| !matches!(child.try_wait(), Ok(None)))
    }

    /// Starts, restarts or stops the server, as the project needs. Returns when it listens.
    pub async fn serve(&mut self, file: &ProjectFile) -> Result<(), Failure> {
        let routes: Vec<&String> = file.routes.keys().map(toml::Spanned::get_ref).collect();
        let settings = json!({
            "root": root_of(file), "port": self.port_for(file), "hostPort": self.host_port, "routes": routes,
            "domains": file.domains(),
        });
        let package = fs::read_to_string(file.folder.join("package.json")).unwrap_or_default();
        let wanted = ServerConfig { settings: settings.to_string(), package };
        if !self.has_ended() && self.running.as_ref().is_some_and(|(_, started)| *started == wanted) {
            return Ok(());
        }
        // `wait` closes the server's standard input, which ends it. It must be gone before the next one can have its
        // port.
        if let Some((mut child, _)) = self.running.take()
            && timeout(STOP_GRACE, child.wait()).await.is_err()
        {
            drop(child.kill().await);
        }
        if root_of(file).is_some() {
            self.running = Some((self.start(&file.folder, &wanted.settings).await?, wanted));
        }
        Ok(())
    }

    /// Starts Vite under Node.js in the folder `project`, and waits until the script reports that it is ready by
    /// printing the byte 1. If that takes longer than `START_TIMEOUT`, the process is killed.
    async fn start(&self, project: &Path, settings: &str) -> Result<Child, Failure> {
        let script = self.data.join("vite.mjs");
        fs::write(&script, include_str!("vite.mjs")).map_err(|error| files::write_failure(&script, &error))?;
        let mut command = Command::new("node");
        // With NODE_ENV=production there is no hot reloading.
        command.current_dir(project).arg(script).arg(settings).env("NODE_ENV", "development");
        let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = started.map_err(|error| Failure::refused(format!("Vite needs Node.js: {error}")))?;
        if let Some(mut printed) = child.stdout.take().map(BufReader::new)
            && matches!(timeout(START_TIMEOUT, printed.read_until(1, &mut Vec::new())).await, Ok(Ok(1..)))
        {
            // Further output is discarded, so that the pipe never fills. The processes of a plugin may write there too.
            tokio::spawn(async move { tokio::io::copy(&mut printed, &mut tokio::io::sink()).await });
            return Ok(child);
        }
        drop(child.kill().await);
        Err(Failure::refused("Vite has not started, so the page is not served; the next change tries again"))
    }
}
