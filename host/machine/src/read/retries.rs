//! Tells the host whether a write is a retry, without an entry in the log.

use telegraft_ports::MachineFault;
use telegraft_proto::internal::Command;

use super::reader::MachineReader;
use crate::state::{clients, files::EntryStamp, first_attempts, session_request::session_request, sessions};

/// What a machine knows of a write's earlier attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EarlierAttempt {
    /// There is no sign of one.
    NotSeen,
    /// The machine has answered one, and gives a retry the same answer.
    Remembered,
    /// The machine may have applied one, and forgotten its answer.
    MayBeForgotten,
}

impl MachineReader {
    /// Looks for an earlier attempt of a write. This scans the remembered answers, so it is not for every write.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn earlier_attempt(&self, command: &Command) -> Result<EarlierAttempt, MachineFault> {
        let Some(body) = &command.body else { return Ok(EarlierAttempt::NotSeen) };
        let Ok(Some(request)) = session_request(command, body) else { return Ok(EarlierAttempt::NotSeen) };
        let session_entries = self.options().session_entries;
        let first_attempt_ms = command.first_attempt_ms;
        self.read(|database, meta| {
            let conn = database.host();
            let next = EntryStamp { index: meta.applied + 1, time_us: meta.time_us };
            let oldest_remembered = next.index.saturating_sub(session_entries);
            if sessions::has_answer(conn, oldest_remembered, &request)? {
                return Ok(EarlierAttempt::Remembered);
            }
            let is_late = (1..next.index).contains(&command.expires_index)
                || first_attempts::may_be_forgotten(conn, oldest_remembered, first_attempt_ms)?
                || clients::forgotten_request(conn, next, session_entries, &request, first_attempt_ms)?.is_some();
            Ok(if is_late { EarlierAttempt::MayBeForgotten } else { EarlierAttempt::NotSeen })
        })
    }
}
