//! The newest lines of the host's own log, for debug bundles. Owns which lines are kept.

use std::{collections::VecDeque, io};

use parking_lot::Mutex;
use telegraft_ports::anchor;
use tracing::{Level, Metadata};

/// Maximum number of lines.
const LINES_MAX: usize = 2_000;
/// Maximum size of a line, in bytes. The rest is cut off.
const LINE_BYTES_MAX: usize = 1 << 10;

static LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// A target for the host's log. Each write is one line.
#[derive(Clone, Copy, Debug)]
pub struct RecentLines;

impl RecentLines {
    /// Whether a line is kept. Guests' lines and debug lines are not, because they may contain data of machines or
    /// calls.
    pub fn keeps(line: &Metadata<'_>) -> bool {
        *line.level() <= Level::INFO && line.target() != "telegraft::guest"
    }

    /// All lines that are kept, the oldest first.
    pub fn text() -> String {
        LINES.lock().iter().flat_map(|line| [line.as_str(), "\n"]).collect()
    }
}

impl io::Write for RecentLines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(&bytes[..bytes.len().min(LINE_BYTES_MAX)]);
        let line = anchor::with_names(line.trim_end()).into_owned();
        let mut lines = LINES.lock();
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(line);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
