//! Reads a backup of a machine or of a cluster, and shows what it contains.

use std::{
    fmt,
    io::{self, IsTerminal as _, Read},
    path::{Path, PathBuf},
};

use comfy_table::Cell;
use indicatif::HumanBytes;
use serde_json::json;
use telegraft_backup::{Content, Location, Reader, shared::open_backup};
use telegraft_cli_base::{
    failure::Failure,
    files::{is_stream, not_read},
    output::{Output, counted, grouped, number, time},
    shown::one_line,
    streams::stderr_line,
};
use telegraft_directory::{
    MAIN_NAME,
    records::{self, RECORDS_BYTES_MAX},
};
use telegraft_machine::{
    BackupInfo, BackupState, ClusterInfo, SavedMachine, inspect_backup, inspect_cluster_backup, is_cluster_backup,
};
use telegraft_ports::input;
use telegraft_proto::internal::ClusterRecords;
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;

use super::{
    compression::Compression,
    contents::{Contents, refused},
    records::{NOT_SAVED, listed},
    stream,
};

/// The mark of a survivor's backup.
const POSSIBLY_OLD: &str =
    "possibly old: a survivor has made it without a majority, so it may lack writes that were acknowledged before";
/// Maximum number of machines that an error names.
const NAMES_MAX: usize = 20;

/// Reads and checks all of the backup in a file or a stream.
///
/// # Errors
///
/// If it cannot be read, or is no usable backup.
pub async fn verify_file(file: &Path) -> Result<Contents, Failure> {
    let name = file.to_owned();
    match Found::at(file, true).await? {
        Found::Plain(backup) => Ok(backup.contents),
        Found::Stream(from) => in_background(move || stream::verify(&name, from, None)).await,
    }
}

/// An open backup. All that is read through it comes from one file, also if another one takes its name.
pub struct Backup {
    /// Its name, for messages.
    pub file: PathBuf,
    /// What it contains.
    pub contents: Contents,
    content: Content,
}

impl Backup {
    /// Opens a backup, and reads its description. With `verify`, or if it is compressed or a stream, reads and checks
    /// all of it.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or is no usable backup.
    pub async fn open(file: &Path, verify: bool) -> Result<Self, Failure> {
        let from = match Found::at(file, verify).await? {
            Found::Plain(backup) => return Ok(*backup),
            Found::Stream(from) => from,
        };
        let copy = NamedTempFile::new().map_err(|error| stream::not_copied(&error))?;
        let mut content = open(copy.path()).await?;
        // Without a name, the system removes it when this process ends.
        let (copy, name) = (copy.into_file(), file.to_owned());
        let unpack = move || {
            let contents = stream::verify(&name, from, Some(&copy))?;
            Ok((contents, copy.metadata().map_err(|error| stream::not_copied(&error))?.len()))
        };
        let (contents, bytes) = in_background(unpack).await?;
        content.bytes = bytes;
        Ok(Self { file: file.to_owned(), contents, content })
    }

    /// The backup of a machine in a cluster's backup; without `machine`, the whole file.
    pub fn content_of(&self, machine: Option<&SavedMachine>) -> Content {
        let (start, bytes) = machine.map_or((0, self.content.bytes), |machine| (machine.start, machine.bytes));
        self.content.section(start, bytes)
    }

    /// The segments that continue the backup of a machine.
    pub fn logs_of(&self, machine: &SavedMachine) -> impl Iterator<Item = Content> {
        machine.logs_at.iter().map(|(start, bytes)| self.content.section(*start, *bytes))
    }

    /// The cluster's records, if the backup has them.
    ///
    /// # Errors
    ///
    /// If they cannot be used.
    pub async fn records(&self) -> Result<Option<ClusterRecords>, Failure> {
        let Contents::Cluster(ClusterInfo { records_at: Some((start, bytes)), .. }) = self.contents else {
            return Ok(None);
        };
        let file = self.content.section(start, bytes).whole(RECORDS_BYTES_MAX).await.map_err(|why| unusable(&why))?;
        let refused = |bad| Failure::usage(format!("{} is no usable backup: {bad}", input::name(&self.file)));
        records::decode(&file).map(Some).map_err(refused)
    }

    /// Warns before a survivor's backup is restored.
    pub fn warn_if_old(&self) {
        if self.contents.is_possibly_old() {
            stderr_line(format_args!("warning: {} is {POSSIBLY_OLD}", input::name(&self.file)));
        }
    }

    /// Chooses a machine of a cluster's backup: the one `named` with `--machine`, otherwise the only one, otherwise `usual`.
    /// `None` for a machine's backup.
    ///
    /// # Errors
    ///
    /// Lists the names, if none fits.
    pub fn choose(&self, named: &str, usual: &str) -> Result<Option<&SavedMachine>, Failure> {
        let Contents::Cluster(ClusterInfo { machines, .. }) = &self.contents else { return Ok(None) };
        let name = match &machines[..] {
            [only] if named.is_empty() => &*only.name,
            _ if named.is_empty() => usual,
            _ => named,
        };
        if let Some(machine) = machines.iter().find(|machine| machine.name == name) {
            return Ok(Some(machine));
        }
        let mut names: Vec<String> = machines.iter().take(NAMES_MAX).map(|machine| plain(&machine.name)).collect();
        if machines.len() > NAMES_MAX {
            names.push("and more, which `telegraft backup inspect` lists".to_owned());
        }
        let what = if named.is_empty() { "several machines".to_owned() } else { format!("no machine {named}") };
        let (file, names) = (input::name(&self.file), names.join(", "));
        Err(Failure::usage(format!("{file} has {what}\n  what to do: choose one with --machine NAME: {names}")))
    }

    /// Shows what the backup contains, in detail for one machine: the one `named` with `--machine`, or the only one.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or lacks this machine.
    pub async fn inspect(&self, named: &str, output: Output) -> Result<(), Failure> {
        let machine = match &self.contents {
            Contents::Machine(info) => return show_details(info, output),
            Contents::Cluster(info) if named.is_empty() && (output.json || info.machines.len() > 1) => {
                return show(&self.contents, "", output);
            }
            Contents::Cluster(_) => self.choose(named, "")?,
        };
        let info = self.content_of(machine).read(inspect_backup).await.map_err(|why| unusable(&why))?;
        let mut info = info.map_err(|bad| refused(&self.file, &bad))?;
        // It may have been renamed during the backup.
        info.machine = machine.map_or(info.machine, |machine| machine.name.clone());
        show_details(&info, output)
    }
}

/// What is at the name of a backup.
enum Found {
    /// A file whose parts can be read where they are.
    Plain(Box<Backup>),
    /// Bytes that can be read only in order, on a thread that may block.
    Stream(Box<dyn Read + Send>),
}

impl Found {
    /// Opens a backup. Reads the description of a plain file, and with `verify` checks all of it.
    async fn at(file: &Path, verify: bool) -> Result<Self, Failure> {
        if is_stream(file) {
            let stream = input::open(file).map_err(|error| not_read(file, &error))?;
            if stream.is_terminal() {
                return Err(not_read(
                    file,
                    &io::Error::other("it is a terminal: pipe the backup in, or name its file"),
                ));
            }
            return Ok(Self::Stream(Box::new(stream)));
        }
        let (content, file) = (open(file).await?, file.to_owned());
        let describe = move |mut reader: Reader| {
            let head = reader.peek().map_err(|error| refused(&file, &error.into()))?;
            if Compression::of_content(head).map_err(|error| not_read(&file, &error))? != Compression::None {
                return Ok(Self::Stream(Box::new(reader)));
            }
            let contents = match is_cluster_backup(head) {
                of_cluster if verify => Contents::verify(&mut reader, of_cluster),
                true => inspect_cluster_backup(&mut reader).map(Contents::Cluster),
                false => inspect_backup(&mut reader).map(|info| Contents::Machine(Box::new(info))),
            };
            let contents = contents.map_err(|bad| refused(&file, &bad))?;
            Ok(Self::Plain(Box::new(Backup { file, contents, content: reader.into_content() })))
        };
        content.read(describe).await.map_err(|why| unusable(&why))?
    }
}

async fn in_background<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    spawn_blocking(read).await.map_err(|error| unusable(&error.into()))?
}

/// What a machine's backup lacks, and what to do about it.
pub fn lacking_in(info: &BackupInfo) -> Vec<String> {
    let machine = plain(&info.machine);
    let lacking = |index| {
        format!(
            "the state of {machine} that was kept for a rollback of the activation at index {index} is damaged or lost. Try \
             another host with --host, or give up that rollback with `telegraft module prune --rollbacks N --machine {machine}`"
        )
    };
    info.lost_kept_states().map(lacking).collect()
}

/// Says that the backup has earlier states of these machines, because it may be passed on after data was erased.
pub fn note_kept_states(machines: &[&str]) {
    let (whose, name) = match machines {
        [] => return,
        [only] => (plain(only), plain(only)),
        many => (counted(many.len() as u64, "machine"), "NAME".to_owned()),
    };
    stderr_line(format_args!(
        "note: for a rollback, the backup also has the data of {whose} from before an activation, with rows that were deleted \
         since. `telegraft module prune --rollbacks 0 --machine {name}` gives up the rollbacks, and so keeps that out of \
         later backups"
    ));
}

async fn open(file: &Path) -> Result<Content, Failure> {
    // A scheduled backup needs the files beside it, not those beside a link to it.
    let real = file.is_symlink().then(|| file.canonicalize().ok()).flatten();
    let (location, name) = place(real.as_deref().unwrap_or(file))?;
    open_backup(&location, &name).await.map_err(|why| unusable(&why))
}

/// The location of a file, and its name there.
pub fn place(file: &Path) -> Result<(Location, String), Failure> {
    // A wrong URL may contain a password, so this does not repeat it.
    Location::of_file(file).map_err(|why| Failure::usage(format!("the backup's place {why:#}")))
}

/// The failure of reading a backup. The error names it.
pub fn unusable(why: &anyhow::Error) -> Failure {
    Failure::usage(format!("{why:#}"))
}

/// The failure of writing a backup.
pub fn not_written(error: io::Error) -> Failure {
    Failure::refused(format!("the backup cannot be written: {}", telegraft_ports::chain(&error)))
}

/// A text from a file, as a part of a line.
pub fn plain(text: impl fmt::Display) -> String {
    one_line(&text.to_string()).into_owned()
}

/// A machine's number of replicas, for people.
fn replicas_of(machine: &SavedMachine) -> String {
    if machine.name == MAIN_NAME { "all hosts".to_owned() } else { machine.replicas.to_string() }
}

/// Prints a line about a machine's backup, or a table of a cluster's. The text begins with `verdict`.
pub fn show(contents: &Contents, verdict: &str, output: Output) -> Result<(), Failure> {
    match contents {
        Contents::Machine(info) if output.json => return output.json(&json!(info)),
        Contents::Cluster(info) if output.json => return output.json(&json!(info)),
        Contents::Machine(info) => output.line(&format!("{verdict}{}", summary(info))),
        Contents::Cluster(ClusterInfo { cluster, time_us, machines, selector, records, has_one_moment, .. }) => {
            let bytes = HumanBytes(machines.iter().fold(0, |sum, machine| machine.bytes.saturating_add(sum)));
            let (count, cluster, began) = (counted(machines.len() as u64, "machine"), plain(cluster), time(*time_us));
            let which = selector.as_ref().map(|selector| format!(" ({})", plain(selector))).unwrap_or_default();
            output.line(&format!("{verdict}{count}{which} of the cluster {cluster} ({bytes}), begun at {began}\n"));
            let mut table = output.table(&["machine", "replicas", "index", "module", "size"]);
            for machine in machines {
                table.add_row([
                    Cell::new(plain(&machine.name)),
                    Cell::new(replicas_of(machine)),
                    number(grouped(machine.index)),
                    Cell::new(plain(if machine.module.is_empty() { "none" } else { &machine.module })),
                    number(HumanBytes(machine.bytes)),
                ]);
            }
            output.print_table(&table);
            let records = records.as_ref().map(|counts| format!("the cluster's records have {}", listed(counts)));
            output.line(&format!(
                "\neach machine is consistent at its own index{}\n{}",
                if *has_one_moment { ", and `restore --all` takes them to one moment" } else { "" },
                records.as_deref().unwrap_or(NOT_SAVED)
            ));
        }
    }
    if contents.is_possibly_old() {
        output.line(&format!("this backup is {POSSIBLY_OLD}"));
    }
    Ok(())
}

fn summary(BackupInfo { cluster, machine, index, module, files, .. }: &BackupInfo) -> String {
    let bytes = HumanBytes(files.iter().fold(0, |sum, file| file.bytes.saturating_add(sum)));
    let (module, index) = (if module.is_empty() { "no module" } else { module }, grouped(*index));
    plain(format_args!("the machine {machine} of the cluster {cluster} at index {index}, with {module} ({bytes})"))
}

fn show_details(info: &BackupInfo, output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&json!(info));
    }
    let field = |name: &str, value: &str| output.line(&format!("{name:<15}{}", plain(value)));
    output.line(&format!("{}\n", summary(info)));
    field("time", &time(info.time_us));
    if info.possibly_old {
        field("warning", POSSIBLY_OLD);
    }
    field("engine", &info.engine);
    match &info.state {
        None => field("state", "not described by the version that made this backup; restore it to see more"),
        Some(BackupState { module_digest, effect_digest, limits, remembered_answers, history_lines, history }) => {
            field("module digest", module_digest.as_deref().unwrap_or("none"));
            field("effect digest", effect_digest);
            field("sessions", &counted(*remembered_answers, "remembered answer"));
            field("history", &counted(*history_lines, "line"));
            for line in history {
                let (at, index) = (time(line.time_us), grouped(line.index));
                field("", format!("{at}, index {index}: {} {}", line.what, line.module).trim_end());
            }
            if limits.is_empty() {
                field("limits", "the defaults");
            }
            for (row, (name, value)) in limits.iter().enumerate() {
                field(if row == 0 { "limits" } else { "" }, &format!("{name:<15}{:>16}", grouped(*value)));
            }
        }
    }
    lacking_in(info).iter().for_each(|what| field("left out", what));
    let mut table = output.table(&["entry", "size", "SHA-256"]);
    for file in &info.files {
        // A module's entry is named after its digest.
        let name = if file.name.contains(&file.sha256) { "a module" } else { &file.name };
        table.add_row([Cell::new(plain(name)), number(HumanBytes(file.bytes)), Cell::new(plain(&file.sha256))]);
    }
    output.line("");
    output.print_table(&table);
    Ok(())
}
