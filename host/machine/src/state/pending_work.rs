//! The alarms and the results of calls that wait for the active module. They name no module, so a module of another
//! name gets them when it is activated, and whoever activates it must be told.

use rusqlite::Connection;
use telegraft_ports::MachineFault;
use telegraft_proto::v1::PendingWork;

use super::{
    calls::Calls,
    live::{EventsAndAlarms, alarms::AlarmKey},
};

/// Maximum number of alarms, and of handlers, that are named.
const NAMES_MAX: usize = 5;

/// The work that waits for the active module, whose name is `module`; `None` if there is none.
pub(crate) fn read(conn: &Connection, module: &str) -> Result<Option<PendingWork>, MachineFault> {
    let live = EventsAndAlarms::read(conn)?;
    let first_alarms = live.list_alarms(conn, &AlarmKey::FIRST, NAMES_MAX)?;
    let mut work = PendingWork {
        module: module.to_owned(),
        alarms: live.alarms.count,
        alarm_names: first_alarms.into_iter().map(|alarm| alarm.name).collect(),
        ..PendingWork::default()
    };
    Calls::read(conn)?.for_each_handler(conn, |handler| {
        work.results += 1;
        if work.handlers.len() < NAMES_MAX && !work.handlers.contains(&handler) {
            work.handlers.push(handler);
        }
    })?;
    Ok((work.alarms > 0 || work.results > 0).then_some(work))
}
