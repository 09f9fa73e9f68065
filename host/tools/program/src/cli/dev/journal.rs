//! Prints the log lines and the failed calls of all machines of `telegraft dev`. Owns that what every replica has is shown once.

use std::{
    collections::{HashSet, VecDeque},
    time::Duration,
};

use futures::future::join_all;
use serde_json::{Value, json};
use telegraft_cli_base::{
    advice::for_machine,
    connect::{Connection, Target, Timeout},
    failure::{code_name, explain_command},
    output::{Output, grouped},
    shown::{Shown, marked_lines, one_line},
    streams::stderr_line,
};
use telegraft_proto::v1::{
    FailedCall, GetJournal, JournalCursor, JournalItem, LogLine, journal_item::Item, log_line::Source,
};
use tonic::Code;

use crate::cli::monitor::{each_host::monitor, logs::time_text};

/// Pause between two questions for new items.
const INTERVAL: Duration = Duration::from_millis(200);
/// Time limit of a question. A host that hangs delays the items of the others this long.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Number of items that are remembered as shown: more than a host keeps.
const SHOWN_MAX: usize = 20_000;

/// What the copies of an entry's item have in common: the group, the index, and a line's position. A failure comes last.
type Key = (u64, u64, u32);

/// Follows the journals of all hosts.
pub struct Journal {
    hosts: Vec<(Connection, Option<JournalCursor>)>,
    shown: HashSet<Key>,
    /// The same keys, the oldest first.
    order: VecDeque<Key>,
    /// What a printed command needs to reach this cluster.
    host_flag: String,
    output: Output,
}

impl Journal {
    /// Begins after what the hosts have now: when they start, they apply entries of earlier runs again.
    pub async fn begin(addresses: &[String], host_flag: String, output: Output) -> Self {
        let target = Target { hosts: Vec::new(), timeout: Timeout(Some(TIMEOUT)), machine: String::new() };
        let hosts = addresses.iter().filter_map(|address| Some((Connection::lasting(address, &target).ok()?, None)));
        let mut journal =
            Self { hosts: hosts.collect(), shown: HashSet::new(), order: VecDeque::new(), host_flag, output };
        while journal.fetch().await.1 {}
        journal
    }

    /// Prints new items forever.
    pub async fn follow(&mut self) {
        loop {
            if !self.print_new().await {
                tokio::time::sleep(INTERVAL).await;
            }
        }
    }

    /// Prints one page of each host. Returns whether a host has more.
    pub async fn print_new(&mut self) -> bool {
        let (items, has_more) = self.fetch().await;
        for JournalItem { machine, item, .. } in items {
            let (json, text) = match &item {
                Some(Item::Line(line)) => (line_json(&machine, line), self.line_text(&machine, line)),
                Some(Item::Failure(call)) => (self.failure_json(&machine, call), self.failure_text(&machine, call)),
                None => continue,
            };
            self.output.print(&if self.output.json { Shown::new(json) } else { text });
        }
        has_more
    }

    /// The items that no host has returned before, and whether a host has more. One that does not answer is passed over: it
    /// may have been killed on purpose.
    async fn fetch(&mut self) -> (Vec<JournalItem>, bool) {
        let pages = join_all(self.hosts.iter_mut().map(|(connection, cursor)| async move {
            let request = connection.request(GetJournal { cursor: *cursor, ..GetJournal::default() });
            let page = monitor(connection).journal(request).await.ok()?.into_inner();
            *cursor = page.cursor;
            Some(page)
        }));
        let mut items = Vec::new();
        let mut has_more = false;
        let mut lost = 0;
        for page in pages.await.into_iter().flatten() {
            (has_more, lost) = (has_more || page.more, lost.max(page.lost));
            items.extend(page.items);
        }
        if lost > 0 && !self.output.json {
            stderr_line(format_args!("warning: up to {} lines and failures came too fast to be shown", grouped(lost)));
        }
        // Each host says for itself which calls were slow.
        items.retain(|item| !matches!(&item.item, Some(Item::Line(line)) if line.source() == Source::Host));
        items.sort_by_key(place);
        items.retain(|item| match place(item) {
            (group, index, false, position) => self.is_new((group, index, u32::try_from(position).unwrap_or(u32::MAX))),
            _ => true,
        });
        (items, has_more)
    }

    fn is_new(&mut self, key: Key) -> bool {
        if !self.shown.insert(key) {
            return false;
        }
        self.order.push_back(key);
        if self.order.len() > SHOWN_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.shown.remove(&oldest);
        }
        true
    }

    /// The command that explains a failed call; `None` for a read, which has no entry, and for a dropped machine,
    /// which has no name.
    fn command(&self, machine: &str, call: &FailedCall) -> Option<String> {
        (!call.is_read && !machine.is_empty()).then(|| explain_command(call.index, machine) + &self.host_flag)
    }

    fn failure_json(&self, machine: &str, call: &FailedCall) -> Value {
        let outcome = call.outcome.clone().unwrap_or_default();
        json!({
            "event": "rejected", "machine": machine, "time": time_text(call.time_us), "source": source(call.is_read),
            "index": call.index, "method": call.method, "code": code_name(Code::from_i32(outcome.code)),
            "message": outcome.message, "cause": outcome.cause, "explain": self.command(machine, call),
        })
    }

    fn failure_text(&self, machine: &str, call: &FailedCall) -> Shown {
        let outcome = call.outcome.clone().unwrap_or_default();
        let code = code_name(Code::from_i32(outcome.code));
        let why = marked_lines(&for_machine(&outcome.message, machine));
        let command = self.command(machine, call).map(|command| format!("\n  see: {command}")).unwrap_or_default();
        let text = format!("{}: {code}: {why}{command}", one_line(&call.method));
        self.text((machine, call.index, call.is_read), ("FAILED", true), &text)
    }

    fn line_text(&self, machine: &str, line: &LogLine) -> Shown {
        let level = (&*line.level.to_uppercase(), matches!(&*line.level, "warn" | "error"));
        self.text((machine, line.index, line.source() == Source::Read), level, &marked_lines(&line.text))
    }

    fn text(&self, (machine, index, is_read): (&str, u64, bool), (level, is_bad): (&str, bool), text: &str) -> Shown {
        let level = format!("{level:<6}");
        let level = if is_bad { self.output.verdict(&level, false) } else { Shown::new(level) };
        let place = if is_read { "read at" } else { "index" };
        let machine = if machine.is_empty() { "(dropped)" } else { machine };
        level.and(&Shown::new(format_args!(" {machine}  {place} {index}  {text}")))
    }
}

/// The order of items: by group and index, a read after the entry whose state it has read. Then an entry's items by their
/// position, and those of reads and of its calls, which only one host has, by their time.
fn place(JournalItem { group, item, .. }: &JournalItem) -> (u64, u64, bool, u64) {
    match item {
        Some(Item::Line(line)) if line.source() != Source::Command => (*group, line.index, true, line.time_us),
        Some(Item::Line(line)) => (*group, line.index, false, line.position.into()),
        Some(Item::Failure(call)) => {
            (*group, call.index, call.is_read, if call.is_read { call.time_us } else { u64::MAX })
        }
        None => (*group, 0, true, 0),
    }
}

fn source(is_read: bool) -> &'static str {
    if is_read { "read" } else { "command" }
}

fn line_json(machine: &str, line: &LogLine) -> Value {
    let source = if line.source() == Source::Call { "call" } else { source(line.source() == Source::Read) };
    json!({
        "event": "log", "machine": machine, "time": time_text(line.time_us), "source": source,
        "index": line.index, "level": line.level, "module": line.module, "text": line.text,
    })
}
