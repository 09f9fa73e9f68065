//! Prints the log lines and the failed calls of all machines of `telegraft dev`. Every replica runs an entry and
//! reports its lines, but each line is shown once.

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
    output::{Output, format_count},
    safe_text::{SafeText, marked_lines, one_line},
    streams::stderr_line,
};
use telegraft_proto::v1::{
    FailedCall, GetJournal, JournalCursor, JournalItem, LogLine, journal_item::Item, log_line::Source,
};
use tonic::Code;

use crate::cli::monitor::{each_host::monitor_client, logs::time_text};

/// Pause between two questions for new items.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit of a question. A host that hangs delays the items of the others this long.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Number of items that are remembered as shown: more than a host keeps.
const SHOWN_MAX: usize = 20_000;

/// Identifies an item of a log entry, of which every replica has a copy.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ItemKey {
    group: u64,
    index: u64,
    /// The position of a line among those of its entry. `u32::MAX` for the entry's failure.
    position: u32,
}

/// The place of an item in the output. Items are sorted by these fields, in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ItemOrder {
    group: u64,
    index: u64,
    /// Whether only one host has the item, as with those of a read. They come after the entry whose state was read.
    is_of_one_host: bool,
    /// The position among the items of an entry, where its failure comes last. For an item of one host, its time.
    rank: u64,
}

/// The items of one round of questions.
struct NewItems {
    items: Vec<JournalItem>,
    /// Whether a host has further items.
    has_more: bool,
}

/// Follows the journals of all hosts.
pub struct Journal {
    hosts: Vec<(Connection, Option<JournalCursor>)>,
    shown: HashSet<ItemKey>,
    /// The same keys, the oldest first.
    order: VecDeque<ItemKey>,
    /// What a printed command needs to reach this cluster.
    host_flag: String,
    output: Output,
}

impl Journal {
    /// Skips the items that the hosts have now, because a starting host applies entries of earlier runs again.
    pub async fn begin(addresses: &[String], host_flag: String, output: Output) -> Self {
        let target = Target { hosts: Vec::new(), timeout: Timeout(Some(TIMEOUT)), machine: String::new() };
        let hosts =
            addresses.iter().filter_map(|address| Some((Connection::reconnecting(address, &target).ok()?, None)));
        let mut journal =
            Self { hosts: hosts.collect(), shown: HashSet::new(), order: VecDeque::new(), host_flag, output };
        while journal.fetch().await.has_more {}
        journal
    }

    /// Prints new items forever.
    pub async fn follow(&mut self) {
        loop {
            if !self.print_new().await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Prints one page of each host. Returns whether a host has more.
    pub async fn print_new(&mut self) -> bool {
        let NewItems { items, has_more } = self.fetch().await;
        for JournalItem { machine, item, .. } in items {
            let (json, text) = match &item {
                Some(Item::Line(line)) => (line_json(&machine, line), self.line_text(&machine, line)),
                Some(Item::Failure(call)) => (self.failure_json(&machine, call), self.failure_text(&machine, call)),
                None => continue,
            };
            self.output.print(&if self.output.json { SafeText::new(json) } else { text });
        }
        has_more
    }

    /// Fetches a page from each host, and returns the items that are new, in order. A host that does not answer is
    /// ignored, because it may have been killed on purpose.
    async fn fetch(&mut self) -> NewItems {
        let pages = join_all(self.hosts.iter_mut().map(|(connection, cursor)| async move {
            let request = connection.request(GetJournal { cursor: *cursor, ..GetJournal::default() });
            let page = monitor_client(connection).journal(request).await.ok()?.into_inner();
            *cursor = page.cursor;
            Some(page)
        }));
        let mut items = Vec::new();
        let mut has_more = false;
        let mut lost = 0;
        for page in pages.await.into_iter().flatten() {
            has_more |= page.more;
            lost = lost.max(page.lost);
            items.extend(page.items);
        }
        if lost > 0 && !self.output.json {
            stderr_line(format_args!(
                "warning: up to {} lines and failures came too fast to be shown",
                format_count(lost)
            ));
        }
        // Lines that a host writes itself, such as those about slow calls, would appear once for each host.
        items.retain(|item| !matches!(&item.item, Some(Item::Line(line)) if line.source() == Source::Host));
        items.sort_by_key(order_of);
        items.retain(|item| {
            let ItemOrder { group, index, is_of_one_host, rank } = order_of(item);
            is_of_one_host
                || self.mark_shown(ItemKey { group, index, position: u32::try_from(rank).unwrap_or(u32::MAX) })
        });
        NewItems { items, has_more }
    }

    /// Records that an item is shown. Returns false if it was shown before.
    fn mark_shown(&mut self, key: ItemKey) -> bool {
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
    fn explain_command_for(&self, machine: &str, call: &FailedCall) -> Option<String> {
        (!call.is_read && !machine.is_empty()).then(|| explain_command(call.index, machine) + &self.host_flag)
    }

    fn failure_json(&self, machine: &str, call: &FailedCall) -> Value {
        let outcome = call.outcome.clone().unwrap_or_default();
        json!({
            "event": "rejected", "machine": machine, "time": time_text(call.time_us), "source": source_name(call.is_read),
            "index": call.index, "method": call.method, "code": code_name(Code::from_i32(outcome.code)),
            "message": outcome.message, "cause": outcome.cause, "explain": self.explain_command_for(machine, call),
        })
    }

    fn failure_text(&self, machine: &str, call: &FailedCall) -> SafeText {
        let outcome = call.outcome.clone().unwrap_or_default();
        let code = code_name(Code::from_i32(outcome.code));
        let why = marked_lines(&for_machine(&outcome.message, machine));
        let command =
            self.explain_command_for(machine, call).map(|command| format!("\n  see: {command}")).unwrap_or_default();
        let text = format!("{}: {code}: {why}{command}", one_line(&call.method));
        self.level_column("FAILED", true).and(&item_text(machine, call.index, call.is_read, &text))
    }

    fn line_text(&self, machine: &str, line: &LogLine) -> SafeText {
        let level = self.level_column(&line.level.to_uppercase(), matches!(&*line.level, "warn" | "error"));
        level.and(&item_text(machine, line.index, line.source() == Source::Read, &marked_lines(&line.text)))
    }

    /// The first column of an item, which is red on a terminal if it `is_bad`.
    fn level_column(&self, level: &str, is_bad: bool) -> SafeText {
        let level = format!("{level:<6}");
        if is_bad { self.output.verdict(&level, false) } else { SafeText::new(level) }
    }
}

/// What follows the level of an item: where it is from, and its text.
fn item_text(machine: &str, index: u64, is_read: bool, text: &str) -> SafeText {
    let place = if is_read { "read at" } else { "index" };
    let machine = if machine.is_empty() { "(dropped)" } else { machine };
    SafeText::new(format_args!(" {machine}  {place} {index}  {text}"))
}

/// The key that sorts an item into the journal. A command's lines are ordered by their position in the entry, and its
/// failure comes after them. Other lines and failed reads happen on one host only, and are ordered by time.
fn order_of(JournalItem { group, item, .. }: &JournalItem) -> ItemOrder {
    let of_entry = |index, rank| ItemOrder { group: *group, index, is_of_one_host: false, rank };
    let of_one_host = |index, rank| ItemOrder { group: *group, index, is_of_one_host: true, rank };
    match item {
        Some(Item::Line(line)) if line.source() == Source::Command => of_entry(line.index, line.position.into()),
        Some(Item::Line(line)) => of_one_host(line.index, line.time_us),
        Some(Item::Failure(call)) if call.is_read => of_one_host(call.index, call.time_us),
        Some(Item::Failure(call)) => of_entry(call.index, u64::MAX),
        None => of_one_host(0, 0),
    }
}

fn source_name(is_read: bool) -> &'static str {
    if is_read { "read" } else { "command" }
}

fn line_json(machine: &str, line: &LogLine) -> Value {
    let source = if line.source() == Source::Call { "call" } else { source_name(line.source() == Source::Read) };
    json!({
        "event": "log", "machine": machine, "time": time_text(line.time_us), "source": source,
        "index": line.index, "level": line.level, "module": line.module, "text": line.text,
    })
}
