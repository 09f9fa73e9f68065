//! `telegraft logs`: what the modules of a machine or a prefix log, from all hosts. Every replica has the lines of a
//! command, but they are shown once.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, UNIX_EPOCH},
};

use clap::Args;
use serde_json::json;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    machines,
    output::{Output, counted},
    safe_text::{SafeText, marked_lines},
    streams::{stderr_line, stdout_line},
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::{
    Selector,
    v1::{
        GetJournal, GetLogs, JournalCursor, JournalItem, LogCursor, LogLine, LogLines, journal_item::Item,
        log_line::Source,
    },
};
use tonic::Status;

use super::each_host::{EachHost, PolledHost, WhichHosts, first_line, monitor_client, unless_all_failed};

/// Pause between two questions for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Default time limit of a question. A host that hangs delays the lines of the others this long.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of lines in a host's reply.
const LINES_MAX: u32 = 1_000;
/// Maximum number of pages of a host's journal that are fetched before any is shown: twice as many as it keeps.
const PAGES_MAX: usize = 40;
/// Number of lines of commands that are remembered as shown: twice as many as a host keeps.
const SHOWN_MAX: usize = 20_000;

/// `telegraft logs`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft logs --machine orders --follow
  telegraft logs --machine 'venue/*'
  telegraft logs --json | jq -r 'select(.level == \"error\").text'

Each host keeps the newest 10,000 lines of all its machines in memory. Every replica runs a command, but its lines are shown \
once. A read runs on one host.")]
pub struct LogsArgs {
    /// Keep running, and show new lines
    #[arg(long, short)]
    follow: bool,
    /// Number of earlier lines to show
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(LINES_MAX)))]
    lines: u32,
    /// Show a command's lines from every replica
    #[arg(long)]
    every_replica: bool,
    #[command(flatten)]
    which: WhichHosts,
}

/// How far the lines of a host have been fetched.
#[derive(Default)]
struct LogPosition {
    /// The position in the lines of a single machine.
    cursor: Option<LogCursor>,
    /// The position in the host's journal, which is read for a prefix.
    journal: Option<JournalCursor>,
    is_down: bool,
}

/// A line, and where it is from.
struct Line {
    host: u64,
    machine: String,
    logged: LogLine,
}

/// A host's new lines, and the position after them.
#[derive(Default)]
struct LogBatch {
    host_id: u64,
    lines: Vec<Line>,
    position: LogPosition,
    /// The number of lines that the host had dropped before they were fetched.
    lost: u64,
    has_more: bool,
}

/// Prints the newest lines, and with `--follow` all later ones.
pub async fn run(target: &Target, args: &LogsArgs, output: Output) -> Result<(), Failure> {
    let mut each_host = EachHost::<LogPosition>::find(target, &args.which).await?;
    // The keys of the commands' lines that were shown. `order` has the same keys, the oldest first.
    let mut shown = BTreeSet::new();
    let mut order = VecDeque::new();
    let mut is_first = true;
    let prefix = Selector(&target.machine).prefix();
    if let Some(prefix) = prefix {
        let list = async |connection: &Connection, _: &LogPosition| Ok(machines::local_list(connection, prefix).await);
        let lists =
            each_host.call_all("cannot list the machines", list).await.into_iter().map(|listed| listed?).collect();
        // Machines may be created while it follows.
        if unless_all_failed(lists)?.iter().flatten().all(Vec::is_empty) && !args.follow {
            return Err(Failure::refused(format!("no machine matches {prefix}*: see `telegraft machine list`")));
        }
    }
    let ask = async |connection: &Connection, position: &LogPosition| match prefix {
        Some(_) => fetch_prefix_lines(connection, &target.machine, position.journal).await,
        None => fetch_machine_lines(connection, &target.machine, position.cursor).await,
    };
    loop {
        let replies = each_host.call_all("cannot get the lines", &ask).await;
        let replies = if is_first { unless_all_failed(replies)? } else { replies };
        let has_more = replies.iter().flatten().any(|reply| reply.has_more);
        let mut lines = sort_lines(
            each_host.hosts.iter_mut().zip(replies).flat_map(|(host, reply)| accept_reply(host, reply)).collect(),
        );
        lines.retain(|Line { machine, logged, .. }| {
            if args.every_replica || logged.source() != Source::Command {
                return true;
            }
            // The key includes the text, because a machine that is replaced uses its indexes again.
            let key = (logged.index, logged.position, machine.clone(), logged.text.clone());
            let is_new = shown.insert(key.clone());
            order.extend(is_new.then_some(key));
            is_new
        });
        for oldest in order.drain(..order.len().saturating_sub(SHOWN_MAX)) {
            shown.remove(&oldest);
        }
        let skipped = if is_first { lines.len().saturating_sub(args.lines as usize) } else { 0 };
        let is_written =
            lines.iter().skip(skipped).all(|line| stdout_line(&format_line(line, prefix.is_some(), output)));
        // A closed pipe ends the command too.
        if !args.follow || !is_written {
            return Ok(());
        }
        is_first = false;
        if !has_more {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Fetches one batch of a machine's log lines from one host, continuing at `cursor` if there is one. An empty `machine`
/// means `main`. A full batch is taken to mean that the host has more.
async fn fetch_machine_lines(
    connection: &Connection,
    machine: &str,
    cursor: Option<LogCursor>,
) -> Result<LogBatch, Status> {
    // The first request also asks for the maximum, although fewer lines are shown. Otherwise an old line that a slower
    // host returns later would be taken for a new one.
    let request = GetLogs { machine: machine.to_owned(), cursor, limit: LINES_MAX };
    let LogLines { host_id, lines, cursor, lost } =
        monitor_client(connection).logs(connection.request_within(request, TIMEOUT)).await?.into_inner();
    let has_more = lines.len() == LINES_MAX as usize;
    let machine = if machine.is_empty() { MAIN_NAME } else { machine };
    let lines = lines.into_iter().map(|logged| Line { host: host_id, machine: machine.to_owned(), logged }).collect();
    Ok(LogBatch { host_id, lines, position: LogPosition { cursor, ..LogPosition::default() }, lost, has_more })
}

/// Reads a host's journal, which wakes no machine.
async fn fetch_prefix_lines(
    connection: &Connection,
    prefix: &str,
    journal: Option<JournalCursor>,
) -> Result<LogBatch, Status> {
    let mut batch = LogBatch { position: LogPosition { journal, ..LogPosition::default() }, ..LogBatch::default() };
    for _ in 0..PAGES_MAX {
        let request =
            GetJournal { cursor: batch.position.journal, machines: vec![prefix.to_owned()], only_errors: false };
        let page = monitor_client(connection).journal(connection.request_within(request, TIMEOUT)).await?.into_inner();
        batch.host_id = page.host_id;
        batch.position.journal = page.cursor;
        batch.has_more = page.more;
        batch.lost += page.lost;
        for JournalItem { machine, item, .. } in page.items {
            // A host of an earlier release returns the lines of all machines.
            if Selector(prefix).covers(&machine)
                && let Some(Item::Line(logged)) = item
            {
                batch.lines.push(Line { host: page.host_id, machine, logged });
            }
        }
        if !batch.has_more {
            break;
        }
    }
    Ok(batch)
}

/// Sorts lines. Those of one machine are in the order of its log, whatever the hosts' clocks say. Times only decide how
/// the lines of different machines are interleaved.
fn sort_lines(mut lines: Vec<Line>) -> Vec<Line> {
    // A read comes after the command whose state it has read.
    lines.sort_by_cached_key(|Line { machine, logged, .. }| {
        let is_command = logged.source() == Source::Command;
        (machine.clone(), logged.index, !is_command, if is_command { logged.position } else { 0 }, logged.time_us)
    });
    // Each line gets a time that is no later than that of the machine's next line, so that the stable sort by time
    // keeps the machine's order. This works from the end, because a replica that catches up gives old lines late times.
    let mut timed: Vec<(u64, Line)> = Vec::with_capacity(lines.len());
    for line in lines.into_iter().rev() {
        let next = timed.last().filter(|(_, next)| next.machine == line.machine);
        let time_us = next.map_or(u64::MAX, |(time_us, _)| *time_us).min(line.logged.time_us);
        timed.push((time_us, line));
    }
    timed.reverse();
    timed.sort_by_key(|(time_us, _)| *time_us);
    timed.into_iter().map(|(_, line)| line).collect()
}

/// Records a host's new position, and returns the lines of its reply. Warns on stderr of lines that are missing.
fn accept_reply(host: &mut PolledHost<LogPosition>, reply: Result<LogBatch, Failure>) -> Vec<Line> {
    let was_down = std::mem::replace(&mut host.state.is_down, reply.is_err());
    let LogBatch { host_id, lines, position: known, lost, .. } = match reply {
        Ok(reply) => reply,
        Err(failure) => {
            if !was_down {
                stderr_line(format_args!("warning: no lines from {}: {}", host.address, first_line(&failure)));
            }
            return Vec::new();
        }
    };
    host.state = known;
    // A host without a replica passes on the reply of another one, which is asked anyway.
    if host.id != 0 && host.id != host_id {
        return Vec::new();
    }
    if lost > 0 {
        // A journal counts the dropped lines of all machines, not only those of the prefix.
        let bound = if host.state.journal.is_some() { "up to " } else { "" };
        let lost = counted(lost, "line");
        stderr_line(format_args!("warning: host {host_id} has dropped {bound}{lost} before they were fetched"));
    }
    lines
}

/// A time in microseconds since the Unix epoch, as RFC 3339 writes it.
pub fn time_text(time_us: u64) -> String {
    // RFC 3339 ends with the year 9999.
    let since_epoch = Duration::from_micros(time_us).min(Duration::from_secs(253_402_300_799));
    humantime::format_rfc3339_millis(UNIX_EPOCH + since_epoch).to_string()
}

/// Formats a log line as text or JSON. `is_of_many` says that lines of several machines are shown, so that the text
/// must name the machine.
fn format_line(Line { host, machine, logged: line }: &Line, is_of_many: bool, output: Output) -> SafeText {
    let time = time_text(line.time_us);
    let source = match line.source() {
        Source::Command => "command",
        Source::Read => "read",
        Source::Call => "call",
        Source::Host | Source::Unspecified => "host",
    };
    let LogLine { level, module, text, index, .. } = line;
    if output.json {
        let line = json!({
            "time": time, "level": level, "host_id": host, "source": source, "index": index, "module": module, "text": text,
            "machine": machine,
        });
        return SafeText::new(line);
    }
    let level = format!("{:<5}", level.to_uppercase());
    let level =
        if matches!(&*line.level, "warn" | "error") { output.verdict(&level, false) } else { SafeText::new(level) };
    let place = if line.source() == Source::Read { "read at" } else { "index" };
    let machine = if is_of_many { format!(" {machine} ") } else { String::new() };
    let rest = format!("{machine} host {host}  {place} {index}  {}", marked_lines(text));
    SafeText::new(format_args!("{time} ")).and(&level).and(&SafeText::new(rest))
}
