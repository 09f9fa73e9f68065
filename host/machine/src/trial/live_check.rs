//! Keeps reads live, and compares their results with those of fresh reads.

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use telegraft_ports::{Cancellation, MachineFault, Outcome, Queries as _};
use telegraft_raft::Index;

use crate::read::{
    live_reads::{LiveEnd, LiveLane, LiveReads, LiveUpdate},
    reader::MachineReader,
    short::Read,
};

/// A live read whose result is not that of a fresh one.
#[derive(Debug)]
pub struct StaleRead {
    /// The read.
    pub read: Read,
    /// The entry after which the two differ.
    pub index: Index,
}

/// Live reads of one machine, each with a client of its own.
pub struct LiveCheck {
    /// What keeps them live.
    pub live: Arc<LiveReads>,
    /// Number of their runs so far.
    pub runs: u64,
    reader: MachineReader,
    reads: Vec<CheckedRead>,
    update_sender: mpsc::Sender<ReadUpdate>,
    update_receiver: mpsc::Receiver<ReadUpdate>,
}

/// A read that is kept live.
struct CheckedRead {
    read: Read,
    /// The number of its client in [`LiveCheck::live`].
    client: u64,
    /// The newest result that the client has got.
    result: Option<Outcome>,
}

/// The place of a read, and what its client was told.
type ReadUpdate = (usize, Result<LiveUpdate, LiveEnd>);

impl LiveCheck {
    /// Makes these reads live.
    #[must_use]
    pub fn new(reader: &MachineReader, reads: &[Read]) -> Self {
        let live = LiveReads::new(reader.clone(), |_| ());
        let make_live = |read: &Read| CheckedRead {
            read: read.clone(),
            client: live.add_client(vec![(read.clone(), None)], 0),
            result: None,
        };
        let reads = reads.iter().map(make_live).collect();
        let (update_sender, update_receiver) = mpsc::channel();
        let new = Self { live, runs: 0, reader: reader.clone(), reads, update_sender, update_receiver };
        (0..new.reads.len()).for_each(|place| new.request_update(place));
        new
    }

    fn request_update(&self, place: usize) {
        let sender = self.update_sender.clone();
        self.live.request_update(self.reads[place].client, move |update| drop(sender.send((place, update))));
    }

    /// Takes a turn, and returns the first read that is stale in the state that readers see. No entry may be applied
    /// meanwhile.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn compare(&mut self) -> Result<Option<StaleRead>, MachineFault> {
        self.runs += self.live.run_turn(LiveLane::Quick, &Cancellation::default(), || Duration::ZERO)?.runs;
        while let Ok((place, update)) = self.update_receiver.try_recv() {
            let mut update = update.map_err(|end| MachineFault::new(format!("a live read has ended: {end:?}")))?;
            self.reads[place].result = update.results.pop().map(|(.., outcome)| outcome);
            self.request_update(place);
        }
        for CheckedRead { read, result, .. } in &self.reads {
            let (index, fresh) = self.reader.query_as(&read.method, &read.payload, read.caller.as_ref())?;
            if *result != Some(fresh) {
                return Ok(Some(StaleRead { read: read.clone(), index }));
            }
        }
        Ok(None)
    }
}
