//! Turns what a guest prints to its standard output and error into [lines of its log](crate::lines). Nothing here
//! affects a result.

use std::sync::Arc;

use crate::{
    bindings::telegraft::machine::log::Level,
    lines::{CallLog, LINE_BYTES_MAX},
};

/// The line that a guest is printing to one stream. Runtimes print a line in several pieces, and flush after each.
pub(crate) struct LineBuffer {
    level: Level,
    bytes: Vec<u8>,
}

impl LineBuffer {
    /// Logs each line that these bytes complete. Too long a line continues in the next one, so the log's limits also
    /// bound the number of bytes that are looked at.
    pub(crate) fn print(&mut self, bytes: impl IntoIterator<Item = u8>, log: &mut CallLog, module: &Arc<str>) {
        for byte in bytes {
            if log.is_full() {
                return;
            }
            if byte == b'\n' || self.bytes.len() == LINE_BYTES_MAX {
                self.end_line(log, module);
            }
            if byte != b'\n' {
                self.bytes.push(byte);
            }
        }
    }

    fn end_line(&mut self, log: &mut CallLog, module: &Arc<str>) {
        log.write(module, self.level, &String::from_utf8_lossy(&self.bytes));
        self.bytes.clear();
    }
}

/// The standard output and error of one call.
pub(crate) struct StandardStreams {
    pub output: LineBuffer,
    pub error: LineBuffer,
}

impl Default for StandardStreams {
    fn default() -> Self {
        let buffer = |level| LineBuffer { level, bytes: Vec::new() };
        // Not `Level::Error`, because many loggers print all their lines to the standard error.
        Self { output: buffer(Level::Info), error: buffer(Level::Warn) }
    }
}

impl StandardStreams {
    /// Logs the lines that have no line feed at the end of the call.
    pub(crate) fn finish(&mut self, log: &mut CallLog, module: &Arc<str>) {
        for buffer in [&mut self.output, &mut self.error] {
            if !buffer.bytes.is_empty() {
                buffer.end_line(log, module);
            }
        }
    }
}
