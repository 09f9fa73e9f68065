//! Applies the entries that fire an alarm, and an operator's changes of alarms.
//!
//! An entry does not name its alarm: it fires the earliest one that is due at its time, and removes it in the same
//! savepoint. So an alarm never fires early or twice, however many such entries are proposed, and by whichever leaders.

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{CallAbort, Cause, MachineFault, Rejection};
use telegraft_proto::{
    ON_ALARM,
    internal::ChangeAlarms,
    v1::{Alarm, ChangedAlarm},
};
use telegraft_wasm::GuestRequest;

use crate::{
    core::{Core, batch::Batch},
    state::{attempts::Attempts, live::alarms::AlarmKey},
};

/// Maximum number of parked alarms that one entry changes.
const CHANGED_MAX: usize = 1_000;

impl Core {
    /// Fires the earliest alarm that is due, in a fresh instance. The reply is its name.
    pub(super) fn fire_alarm(&mut self, batch: &mut Batch) -> Result<Bytes, CallAbort> {
        let Some(alarm) = batch.state().live.due_alarm(self.conn()?, batch.meta().time_us)? else {
            return Ok(Bytes::new());
        };
        let active = batch.active().cloned().ok_or(Cause::NoModuleActive)?;
        let grown = batch.live_mut().remove_alarm(self.conn()?, &alarm.name)?;
        batch.grow_data(grown);
        // The text of a failure is not a result, so the guest must not see it.
        let alarm = Alarm { due_us: 0, failure: String::new(), ..alarm };
        let ask = GuestRequest::Apply { method: ON_ALARM, payload: &alarm.encode_to_vec(), caller: None };
        self.call_fresh_instance(batch, &active, &active.limits, &ask)?;
        Ok(alarm.name.into())
    }

    /// Counts a failed attempt of the alarm that the open entry has fired, and retries the alarm later, or parks it
    /// after too many failures. The entry was rejected and undone, so that alarm is again the earliest one that is due.
    pub(super) fn postpone_alarm(&self, batch: &mut Batch, rejection: &Rejection) -> Result<(), MachineFault> {
        let conn = self.conn()?;
        let index = batch.meta().applied;
        let now_us = batch.meta().time_us;
        let Some(alarm) = batch.state().live.due_alarm(conn, now_us)? else { return Ok(()) };
        let attempts = Attempts::after_failure(alarm.failures, now_us, rejection);
        batch.live_mut().postpone(conn, &alarm.name, &attempts)?;
        if attempts.is_parked() {
            let why = rejection.message();
            // The name and the reason are the machine's data, which the host's own lines must not have.
            tracing::warn!(target: "telegraft::guest", index, alarm = alarm.name, why, "an alarm has failed too often, and is parked");
        }
        Ok(())
    }

    /// Applies an operator's entry that cancels an alarm, or makes a parked one due again. An empty name stands for the
    /// parked alarms, up to [`CHANGED_MAX`]. The reply says how many alarms were changed.
    pub(super) fn change_alarms(&self, batch: &mut Batch, change: &ChangeAlarms) -> Result<Bytes, CallAbort> {
        let conn = self.conn()?;
        let now_us = batch.meta().time_us;
        let names = match &*change.name {
            "" => {
                let parked = batch.state().live.list_alarms(conn, &AlarmKey::FIRST_PARKED, CHANGED_MAX)?;
                parked.into_iter().map(|alarm| alarm.name).collect()
            }
            name => vec![name.to_owned()],
        };
        let mut changed = 0;
        for name in &names {
            if change.cancel {
                let grown = batch.live_mut().remove_alarm(conn, name)?;
                batch.grow_data(grown);
                changed += u64::from(grown != 0);
            } else {
                changed += u64::from(batch.live_mut().resume(conn, name, now_us)?);
            }
        }
        Ok(ChangedAlarm { changed, index: 0 }.encode_to_vec().into())
    }
}
