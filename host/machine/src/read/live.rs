//! Reads a machine's events and alarms.

use telegraft_ports::{Cancellation, MachineFault};
use telegraft_proto::v1::Alarm;
use telegraft_raft::Index;

use super::{
    reader::MachineReader,
    subscription::{Position, RewoundSubscription, Subscription},
};
use crate::state::{
    live::{
        AlarmSummary, EventsAndAlarms,
        alarms::AlarmKey,
        events::{self, EventRange},
    },
    published::Listener,
};

/// Bytes of events that are read in one transaction to find an earlier selection.
const REWIND_BYTES: usize = 1 << 20;

/// The requested events have left the machine's window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutsideWindow {
    /// The oldest position after which all events are kept.
    pub oldest: Position,
}

impl MachineReader {
    /// Sets or removes the one function that is told of entries as soon as they are applied, which may be before
    /// readers see them. It runs on the applying thread, and must not block. A range that does not begin where the
    /// previous one ended follows the installation of a snapshot: [`MachineReader::events`] has the events in between.
    pub fn listen(&self, listener: Option<Listener>) {
        self.published().set_listener(listener);
    }

    /// The events after the entry `after` that readers can see, up to the entry at which they reach `bytes_max`.
    ///
    /// # Errors
    ///
    /// The outer error is a failure of the host.
    pub fn events(&self, after: Index, bytes_max: usize) -> Result<Result<EventRange, OutsideWindow>, MachineFault> {
        self.read(|database, meta| {
            let live = EventsAndAlarms::read(database.host())?;
            if after < live.removed_through {
                return Ok(Err(OutsideWindow { oldest: Position::end_of(live.removed_through) }));
            }
            if !live.has_tables {
                return Ok(Ok(EventRange { after, through: meta.applied.max(after), entries: Vec::new() }));
            }
            events::read(database.host(), after, meta.applied, bytes_max).map(Ok)
        })
    }

    /// The index after which a subscription must begin to get all events from `time_us` on, and no earlier ones. It is
    /// at most `latest`, even if events after that have left the window, so that the next read reports them as missed.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn events_since(&self, time_us: u64, latest: Index) -> Result<Index, MachineFault> {
        self.read(|database, _| {
            let live = EventsAndAlarms::read(database.host())?;
            let before = if live.has_tables { events::last_before(database.host(), time_us)? } else { 0 };
            Ok(before.max(live.removed_through).min(latest))
        })
    }

    /// Moves a subscription that a module has just selected back to an earlier position, with the topics that it had
    /// there. Reads all events in between. Returns `None` if it is canceled.
    ///
    /// # Errors
    ///
    /// The outer error is a failure of the host.
    pub fn rewind(
        &self,
        selected: Subscription,
        to: Position,
        cancellation: &Cancellation,
    ) -> Result<Option<Result<RewoundSubscription, OutsideWindow>>, MachineFault> {
        let mut after = to.complete_through();
        let last = selected.position().index;
        let mut rewind = selected.clone().rewind(to);
        while after < last {
            if cancellation.is_canceled() {
                return Ok(None);
            }
            let range = match self.events(after, REWIND_BYTES)? {
                Ok(range) => range,
                Err(outside) => return Ok(Some(Err(outside))),
            };
            if range.through == after {
                return Err(MachineFault::new(format!("the state at index {last}, which a read has seen, is gone")));
            }
            range.entries.iter().for_each(|entry| rewind.observe(entry));
            after = range.through;
        }
        match rewind.may_skip_to() {
            Some(recheck) => self.rewind(selected, recheck, cancellation),
            None => Ok(Some(Ok(rewind.finish()))),
        }
    }

    /// The settings and summaries of events and alarms, and the index at which they hold.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn live(&self) -> Result<(Index, EventsAndAlarms), MachineFault> {
        self.read(|database, meta| Ok((meta.applied, EventsAndAlarms::read(database.host())?)))
    }

    /// A summary of the alarms as of the newest applied entry, even if readers cannot see that yet. Cheap.
    #[must_use]
    pub fn alarm_summary(&self) -> AlarmSummary {
        self.published().alarm_summary()
    }

    /// At most `limit` alarms after `after`, the earliest first and the parked ones last; and the index and the summary
    /// of that state.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn list_alarms(
        &self,
        after: &AlarmKey,
        limit: usize,
    ) -> Result<(Index, AlarmSummary, Vec<Alarm>), MachineFault> {
        self.read(|database, meta| {
            let live = EventsAndAlarms::read(database.host())?;
            Ok((meta.applied, live.alarms, live.list_alarms(database.host(), after, limit)?))
        })
    }
}
