//! The newest lines that guests have logged on this host, for `telegraft logs`, and the slow-command log. Owns the
//! bounds of the lines, which all machines share.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
    sync::{
        Arc, LazyLock, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use telegraft_directory::State;
use telegraft_ports::truncate_text;
use telegraft_proto::v1::{LogCursor, LogLine, LogLines, log_line::Source};
use telegraft_server_base::telemetry::{
    histogram::{micros, millis},
    meters::METERS,
    ring::Page,
    slow::{self, LogRateLimit},
};
use telegraft_wasm::{GuestActivity, Line, SlowCall};
use tokio::sync::watch;

/// Maximum number of lines that a host keeps.
const LINES_MAX: usize = 10_000;
/// Maximum size of their texts, in bytes. It also keeps a reply below the 4 MiB that gRPC clients accept by default.
const BYTES_MAX: usize = 3 << 20;
/// Maximum size of a line about a call, in bytes.
const CALL_LINE_BYTES_MAX: usize = 2 << 10;

static LINE_BUFFER: LazyLock<Mutex<LineBuffer>> =
    LazyLock::new(|| Mutex::new(LineBuffer { process: rand::random(), ..LineBuffer::default() }));
static DIRECTORY: OnceLock<watch::Receiver<Arc<State>>> = OnceLock::new();
static SLOW_LINES: LogRateLimit = LogRateLimit::unused();
static CALL_LINES: LogRateLimit = LogRateLimit::unused();

/// A machine, as the source of lines.
pub struct Logger {
    group: u64,
    /// Number of lines that the machine has logged on this host.
    lines: AtomicU64,
}

impl Logger {
    /// The machine of a group, which has logged nothing yet.
    pub fn new(group: u64) -> Self {
        Self { group, lines: AtomicU64::new(0) }
    }
}

/// A line in the buffer.
struct BufferedLine {
    /// The group of the machine that has logged it.
    group: u64,
    /// Number of lines that this machine had logged before it, including those that were dropped.
    sequence: u64,
    line: LogLine,
}

/// The newest lines of all machines.
#[derive(Default)]
struct LineBuffer {
    /// A random number that identifies this process in cursors.
    process: u64,
    lines: VecDeque<BufferedLine>,
    /// Number of lines that were removed from the front.
    removed: u64,
    /// The size of the texts in `lines`.
    bytes: usize,
}

/// Says where the names of machines are found.
pub fn set_directory(directory: watch::Receiver<Arc<State>>) {
    let _ = DIRECTORY.set(directory);
}

/// Runs work of a machine, and records what its guests log and which of their calls are slow.
pub fn capture<T>(logger: &Logger, source: Source, work: impl FnOnce() -> T) -> T {
    let (result, GuestActivity { lines, dropped, slow }) = telegraft_wasm::watch(slow::threshold(), work);
    if lines.is_empty() && slow.is_empty() {
        return result;
    }
    let time_us = micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
    let of_guests = lines.into_iter().map(|line| to_log_line(line, source, time_us));
    let of_host = slow.iter().filter_map(|call| report_slow_call(logger.group, source, call));
    let all: Vec<LogLine> = of_guests.chain(of_host.map(|line| LogLine { time_us, ..line })).collect();
    let mut kept = LINE_BUFFER.lock();
    logger.lines.fetch_add(dropped, Relaxed);
    all.into_iter().for_each(|line| kept.add(logger, line));
    result
}

/// Records a line about a call that the entry at `index` has made, unless there are too many.
pub fn call_failed(logger: &Logger, index: u64, text: impl FnOnce() -> String) {
    if CALL_LINES.try_acquire() {
        let time_us = micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
        let level = "warn".to_owned();
        let text = truncate_text(&text(), CALL_LINE_BYTES_MAX).replace(char::is_control, " ");
        LINE_BUFFER
            .lock()
            .add(logger, LogLine { time_us, level, text, index, source: Source::Call.into(), ..LogLine::default() });
    }
}

/// A guest's line as the API has it.
pub fn to_log_line(Line { index, position, level, module, text }: Line, source: Source, time_us: u64) -> LogLine {
    let level = level.to_owned();
    let module = module.to_string();
    LogLine { time_us, level, module, text, index, source: source.into(), position }
}

/// Counts and logs a slow call. Returns the line for `telegraft logs`, unless there are too many.
fn report_slow_call(
    group: u64,
    source: Source,
    SlowCall { index, module, method, time, fuel }: &SlowCall,
) -> Option<LogLine> {
    METERS.slow_commands.add(1);
    if !SLOW_LINES.try_acquire() {
        return None;
    }
    let name = |directory: &watch::Receiver<Arc<State>>| Some(directory.borrow().machines.get(&group)?.name.clone());
    let machine = DIRECTORY.get().and_then(name);
    let milliseconds = millis(*time);
    let what = if source == Source::Read { "slow read" } else { "slow command" };
    tracing::warn!(target: slow::TARGET, machine, module = &**module, method, index, fuel, milliseconds, "{what}");
    Some(LogLine {
        level: "warn".to_owned(),
        module: module.to_string(),
        text: format!("{what}: {} took {milliseconds:.0} ms and {fuel} fuel", method.escape_debug()),
        index: *index,
        source: Source::Host.into(),
        ..LogLine::default()
    })
}

/// At most `limit` lines of a machine: the first ones after `cursor`, or the newest ones. The reply has no host id.
pub fn lines(logger: &Logger, cursor: Option<LogCursor>, limit: usize) -> LogLines {
    LINE_BUFFER.lock().read(logger, cursor, limit)
}

/// The lines that are kept of these entries of a machine, by index and position. An entry that ran again has them once.
pub fn lines_of_entries(group: u64, indexes: &RangeInclusive<u64>) -> BTreeMap<(u64, u32), LogLine> {
    let kept = LINE_BUFFER.lock();
    let own = kept.lines.iter().filter(|buffered| buffered.group == group && indexes.contains(&buffered.line.index));
    let of_commands = own.map(|buffered| &buffered.line).filter(|line| line.source() == Source::Command);
    of_commands.map(|line| ((line.index, line.position), line.clone())).collect()
}

/// At most `limit` lines of all machines after `position`, each with its machine's group.
pub fn all_after(position: u64, limit: usize) -> Page<(u64, LogLine)> {
    let kept = LINE_BUFFER.lock();
    Page::from_items(&kept.lines, kept.removed, position, limit, |buffered| (buffered.group, buffered.line.clone()))
}

/// The number that tells this process from earlier ones in a cursor.
pub fn process_id() -> u64 {
    LINE_BUFFER.lock().process
}

impl LineBuffer {
    /// Appends a line with the logger's next sequence number. Then it drops the oldest lines, of whichever machine,
    /// until the buffer is within its limits, and counts them in `removed`.
    fn add(&mut self, logger: &Logger, line: LogLine) {
        self.bytes += line.text.len();
        let sequence = logger.lines.fetch_add(1, Relaxed);
        self.lines.push_back(BufferedLine { group: logger.group, sequence, line });
        while (self.lines.len() > LINES_MAX || self.bytes > BYTES_MAX)
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= oldest.line.text.len();
            self.removed += 1;
        }
    }

    /// See [`lines`]. A cursor has two positions. `of_host` counts the lines of all machines, and says where to
    /// continue. `of_machine` counts the lines of this machine, and shows how many of them the client has missed.
    fn read(&self, logger: &Logger, cursor: Option<LogCursor>, limit: usize) -> LogLines {
        let process = self.process;
        // All lines are new to a client that knew an earlier process.
        let cursor = cursor.map(|cursor| if cursor.process == process { cursor } else { LogCursor::default() });
        let seen_count = cursor.map_or(0, |cursor| cursor.of_host.saturating_sub(self.removed));
        let unseen = self.lines.iter().enumerate().skip(usize::try_from(seen_count).unwrap_or(usize::MAX));
        let own: Vec<_> = unseen.filter(|(_, buffered)| buffered.group == logger.group).collect();
        // Without a cursor, the client gets the newest lines.
        let own = if cursor.is_some() { &own[..] } else { &own[own.len().saturating_sub(limit)..] };
        let (sent, rest) = own.split_at(limit.min(own.len()));
        let (position, of_machine) = match rest.first() {
            Some((position, next)) => (*position, next.sequence),
            None => (self.lines.len(), logger.lines.load(Relaxed)),
        };
        let passed = cursor.map_or(0, |cursor| of_machine.saturating_sub(cursor.of_machine));
        LogLines {
            host_id: 0,
            lines: sent.iter().map(|(_, buffered)| buffered.line.clone()).collect(),
            cursor: Some(LogCursor { process, of_host: self.removed + position as u64, of_machine }),
            lost: passed.saturating_sub(sent.len() as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_each_line_of_its_machine_once_or_hears_that_it_is_lost() {
        let mut kept = LineBuffer { process: 7, ..LineBuffer::default() };
        let ours = &Logger::new(1);
        let other = &Logger::new(2);
        let add = |kept: &mut LineBuffer, indexes: std::ops::Range<u64>| {
            for index in indexes {
                kept.add(ours, LogLine { index, ..LogLine::default() });
                kept.add(other, LogLine::default());
            }
        };
        let seen = |reply: &LogLines| (reply.lines.iter().map(|line| line.index).collect::<Vec<_>>(), reply.lost);
        add(&mut kept, 0..5);
        let newest = kept.read(ours, None, 2);
        assert_eq!(seen(&newest), (vec![3, 4], 0));
        add(&mut kept, 5..8);
        let next = kept.read(ours, newest.cursor, 2);
        assert_eq!(seen(&next), (vec![5, 6], 0));
        assert_eq!(seen(&kept.read(ours, Some(LogCursor { process: 8, ..next.cursor.unwrap() }), 1)), (vec![0], 0));
        add(&mut kept, 8..6_000);
        assert_eq!(seen(&kept.read(ours, next.cursor, 1)), (vec![1_000], 993));
        let beyond = LogCursor { process: 7, of_host: u64::MAX, of_machine: u64::MAX };
        assert_eq!(seen(&kept.read(ours, Some(beyond), 1)), (vec![], 0));
        (0..8).for_each(|_| kept.add(other, LogLine { text: "a".repeat(1 << 20), ..LogLine::default() }));
        assert_eq!(kept.bytes, BYTES_MAX);
    }
}
