//! The first replica. It gets one entry at a time, keeps its transaction open between them, and answers reads.

use std::{thread, time::Duration};

use prost::Message as _;
use rusqlite::{Connection, OpenFlags};
use telegraft_machine::Limits;
use telegraft_ports::{Cancellation, Machine as _, Outcome, Queries as _};
use telegraft_proto::internal::{Command, command::Body};
use telegraft_raft::Entry;

use super::{
    difference::Difference,
    guest::{METHOD, MODULE},
};
use crate::probe::{Rig, activation_with, command, entry, whole};

/// The entries that the leader has applied, beginning with index 1.
#[derive(Default)]
pub struct Log {
    pub entries: Vec<Entry>,
    pub outcomes: Vec<Outcome>,
}

pub struct Leader {
    pub rig: Rig,
    pub log: Log,
}

impl Leader {
    /// Opens a new machine, and activates the module.
    pub fn start(limits: Limits, reuses_instances: bool) -> Result<Leader, Difference> {
        let mut leader = Leader { rig: Rig::empty(), log: Log::default() };
        for body in [whole(&MODULE), activation_with(&MODULE, reuses_instances, Some(limits.into()))] {
            leader.apply(body)?.expect("the module is accepted");
        }
        Ok(leader)
    }

    pub fn apply(&mut self, body: Body) -> Result<Outcome, Difference> {
        let index = self.rig.next();
        // Only in entries with an origin, as today's hosts write them, do charges ignore the layout of pages.
        let entry = entry(index, Command { origin: 1, ..command(index, body) });
        let outcome = self.rig.machine.apply_ahead(std::slice::from_ref(&entry))?.pop();
        let outcome = outcome.ok_or_else(|| halt_of(&self.rig))?;
        self.log.entries.push(entry);
        self.log.outcomes.push(outcome.clone());
        Ok(outcome)
    }

    pub fn commit(&mut self) -> Result<(), Difference> {
        Ok(self.rig.machine.make_visible()?)
    }

    pub fn read(&mut self, payload: &[u8]) -> Result<Outcome, Difference> {
        self.commit()?;
        Ok(self.rig.reader.query(METHOD, payload)?.1)
    }

    pub fn has_open_transaction(&self) -> bool {
        self.rig.machine.visible_index() < self.rig.machine.applied_index()
    }

    /// `None` if the read was abandoned.
    pub fn read_in_transaction(&mut self, payload: &[u8]) -> Result<Option<Outcome>, Difference> {
        Ok(self.rig.machine.query_ahead(METHOD, payload, None)?.map(|(_, outcome)| outcome))
    }

    /// `None` if the read was canceled before it had an outcome.
    pub fn read_and_cancel(&mut self, payload: &[u8], delay: Duration) -> Result<Option<Outcome>, Difference> {
        self.commit()?;
        let cancellation = Cancellation::default();
        let answer = thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(delay);
                cancellation.cancel();
            });
            self.rig.reader.query_until(METHOD, payload, None, &cancellation)
        });
        Ok(answer?.map(|(_, outcome)| outcome))
    }

    /// Opens the machine's database with plain SQLite.
    pub fn open_database(&self) -> Connection {
        Connection::open_with_flags(self.rig.dir.join("machine.db"), OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap()
    }
}

pub fn halt_of(rig: &Rig) -> Difference {
    Difference::new("the machine halts", format!("  {}", rig.machine.halted().unwrap_or_default()))
}

/// The module remembers nothing, so an audit finds a difference only if the first of its two runs has left something.
pub fn check_audits(rig: &mut Rig) -> Result<(), Difference> {
    for proposal in rig.machine.take_proposals() {
        if let Some(Body::EndReuse(end)) = Command::decode(proposal).expect("a command").body {
            return Err(Difference::new("the two runs of an audit differ", format!("  entry {}", end.index)));
        }
    }
    Ok(())
}
