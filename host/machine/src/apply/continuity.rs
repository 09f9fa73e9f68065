//! Keeps the record of the breaks in a machine's service, which modules read through the import `continuity`.
//!
//! An election or a migration *interrupts* the service. How long that lasts cannot be told from the next entries, since
//! they may have waited in the log meanwhile. So the machine asks for an entry `ResumeService` once it has got past the
//! interruption, and takes the time of that. Elections are recognized by their empty entries, not by terms, because
//! archives have no terms.
//!
//! Only machines that have had a module with that import have the record, so all others pay nothing.

use rusqlite::{Connection, params};
use telegraft_ports::MachineFault;
use telegraft_proto::internal::{Command, ResumeService, command::Body};
use telegraft_sqlite::Continuity;

use super::{entry::replaces_the_data, machine::SqliteMachine};
use crate::{
    core::{Core, batch::Batch},
    state::{
        active::ActiveModule,
        schema::{CONTINUITY_TABLE, host_sql},
    },
};

/// The record after the open entry has interrupted the service.
fn interrupted(record: Continuity, batch: &Batch) -> Continuity {
    Continuity { interrupted_at: batch.meta().applied, resumed_us: None, ..record }
}

/// The record with a generation that begins at the open entry.
fn with_next_generation(record: Continuity, batch: &Batch, origin: u64) -> Continuity {
    Continuity { generation: Continuity::generation_after(record.generation, batch.meta().time_us), origin, ..record }
}

/// Whether the data was migrated when the module `after` replaced `before`.
fn has_migrated(before: Option<&ActiveModule>, after: &ActiveModule) -> bool {
    before.is_none_or(|before| before.record.name != after.record.name || before.record.schema != after.record.schema)
}

impl Core {
    /// Notes an entry without a command, such as the first one of a new leader.
    pub(super) fn note_empty_entry(&mut self, batch: &mut Batch) -> Result<(), MachineFault> {
        let Some(record) = batch.state().continuity else { return Ok(()) };
        self.set_continuity(batch, interrupted(record, batch))
    }

    /// Notes a command before it runs, so that the module sees what follows from it.
    pub(super) fn note_command(&mut self, batch: &mut Batch, command: &Command) -> Result<(), MachineFault> {
        let Some(mut record) = batch.state().continuity else { return Ok(()) };
        if command.origin != 0 && command.origin != record.origin {
            record = with_next_generation(record, batch, command.origin);
        }
        match &command.body {
            // The machine is about to get another name, whose earlier machine may have had a higher generation.
            Some(Body::Seal(_)) => record.origin = 0,
            Some(Body::ResumeService(resume)) if resume.interrupted_at == record.interrupted_at => {
                record.resumed_us.get_or_insert(batch.meta().time_us);
            }
            _ => {}
        }
        self.set_continuity(batch, record)
    }

    /// Notes an activation or a rollback that has succeeded. `before` is the module that was active until then.
    pub(super) fn note_module_change(
        &mut self,
        batch: &mut Batch,
        command: &Command,
        before: Option<&ActiveModule>,
    ) -> Result<(), MachineFault> {
        let Some(after) = batch.active() else { return Ok(()) };
        let record = match batch.state().continuity {
            None if after.reads_continuity() => {
                let conn = self.conn()?;
                host_sql("the breaks in service", || conn.execute_batch(CONTINUITY_TABLE))?;
                self.database_mut()?.host_schema_changed();
                let first = Continuity { interrupted_at: 0, resumed_us: None, generation: 0, origin: 0 };
                with_next_generation(first, batch, command.origin)
            }
            Some(record) if command.body.as_ref().is_some_and(replaces_the_data) => {
                with_next_generation(record, batch, command.origin)
            }
            Some(record) if has_migrated(before, after) => record,
            _ => return Ok(()),
        };
        self.set_continuity(batch, interrupted(record, batch))
    }

    /// Stores the record if it has changed. Asks for `ResumeService` as long as that is missing, since a proposal may be
    /// lost.
    fn set_continuity(&mut self, batch: &mut Batch, record: Continuity) -> Result<(), MachineFault> {
        if record.resumed_us.is_none() {
            batch.propose_after_commit(Body::ResumeService(ResumeService { interrupted_at: record.interrupted_at }));
        }
        if batch.state().continuity == Some(record) {
            return Ok(());
        }
        write(self.conn()?, record)?;
        batch.set_continuity(record);
        Ok(())
    }
}

impl SqliteMachine {
    /// Makes a rehearsal's candidate forget that its activation has interrupted the service, which the replayed log will
    /// never resume. `original` is the machine that it is compared with. No transaction may be open.
    pub(crate) fn continue_service_of(&mut self, original: &Self) -> Result<(), MachineFault> {
        let Some(own) = self.core.committed().continuity else { return Ok(()) };
        let record = original.core.committed().continuity.unwrap_or(Continuity { resumed_us: Some(0), ..own });
        write(self.core.conn()?, record)?;
        self.core.replace_continuity(record);
        Ok(())
    }
}

fn write(conn: &Connection, record: Continuity) -> Result<(), MachineFault> {
    let Continuity { interrupted_at, resumed_us, generation, origin } = record;
    host_sql("the breaks in service", || {
        conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_continuity VALUES (1, ?1, ?2, ?3, ?4)")?
            .execute(params![
                interrupted_at.cast_signed(),
                resumed_us.map(u64::cast_signed),
                generation.cast_signed(),
                origin.cast_signed()
            ])
            .map(drop)
    })
}
