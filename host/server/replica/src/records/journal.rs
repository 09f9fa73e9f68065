//! The log lines and the failed calls of all machines on this host, for a reader that follows them, such as
//! `telegraft dev`.

use telegraft_directory::State;
use telegraft_proto::v1::{JournalCursor, JournalItem, JournalPage, journal_item::Item};

use super::{guests, outcomes};

/// Maximum number of lines in a page. With the failures it stays below the 4 MiB that gRPC clients accept by default.
const LINES_MAX: usize = 500;
/// Maximum number of failed entries in a page, and of failed reads.
const FAILURES_MAX: usize = 200;

/// What has come after `cursor`. `directory` has the names of the machines. The page has no host id.
pub fn page_after(cursor: Option<JournalCursor>, directory: &State) -> JournalPage {
    let process = guests::process_id();
    // Everything is new to a client that knew an earlier process.
    let start = cursor.filter(|cursor| cursor.process == process).unwrap_or_default();
    // A call's lines are recorded before its failure, so in this order no failure comes in a page before them.
    let [writes, reads] = outcomes::failures_after(start.writes, start.reads, FAILURES_MAX);
    let lines = guests::all_after(start.lines, LINES_MAX);
    let item = |group, item| {
        let machine = directory.machines.get(&group).map(|record| record.name.clone()).unwrap_or_default();
        JournalItem { machine, group, item: Some(item) }
    };
    let failures = writes.items.into_iter().chain(reads.items).filter(|(_, call)| !call.method.is_empty());
    let of_lines = lines.items.into_iter().map(|(group, line)| item(group, Item::Line(line)));
    JournalPage {
        host_id: 0,
        items: of_lines.chain(failures.map(|(group, call)| item(group, Item::Failure(call)))).collect(),
        cursor: Some(JournalCursor { process, lines: lines.next, writes: writes.next, reads: reads.next }),
        more: lines.has_more || writes.has_more || reads.has_more,
        lost: if cursor.is_some() { lines.lost + writes.lost + reads.lost } else { 0 },
    }
}
