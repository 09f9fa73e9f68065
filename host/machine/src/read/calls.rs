//! Reads a machine's calls, for the leader that sends them and for operators.

use std::sync::Arc;

use prost::Message as _;
use telegraft_ports::MachineFault;
use telegraft_proto::v1::CallList;
use telegraft_raft::Index;

use super::reader::MachineReader;
use crate::{
    sending::{sender::Sender, slot::Slot},
    state::{
        calls::{
            CallTotals, Calls,
            ledger::{Ledger, exchanges_calls},
            list::CallFilter,
        },
        published::CallListener,
    },
};

/// Size at which a page of calls ends early, in bytes. Most clients accept messages of 4 MiB.
const PAGE_BYTES_MAX: usize = 2 << 20;

impl MachineReader {
    /// Sets or removes the one function that is told of changes of calls as soon as they are applied, which may be
    /// before readers see them. It runs on the applying thread, and must neither block nor use this reader. Returns the
    /// index after which it is told of all changes.
    pub fn listen_to_calls(&self, listener: Option<CallListener>) -> Index {
        self.published().set_call_listener(listener)
    }

    /// A summary of the calls as of the newest applied entry, even if readers cannot see that yet. Cheap.
    #[must_use]
    pub fn call_totals(&self) -> CallTotals {
        self.published().call_totals().0
    }

    /// Whether results that wait for their handlers have made the machine's data exceed its limit. Then no call should
    /// be sent.
    #[must_use]
    pub fn lacks_room_for_results(&self) -> bool {
        let (totals, is_full) = self.published().call_totals();
        is_full && totals.results > 0
    }

    /// A sender with the pending calls that readers can see. They must see the index that [`Self::listen_to_calls`] has
    /// returned. Nobody but this sender can have sent the calls of the entries from `own_from` on.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn sender(&self, own_from: Index, now_us: u64) -> Result<Sender, MachineFault> {
        self.read(|database, meta| {
            let calls = Calls::read(database.host())?;
            let mut sender =
                Sender::new(meta.applied, own_from, calls.routes(database.host())?, calls.inherited_through);
            calls.for_each_pending(database.host(), |call| sender.add(call, now_us))?;
            Ok(sender)
        })
    }

    /// How far the machine's streams have come. If the machine is held, pass its origin as `held`: the calls that it
    /// has made since it got that origin were never sent, and do not count.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn ledger(&self, held: Option<u64>) -> Result<Ledger, MachineFault> {
        self.read(|database, _| match held {
            Some(origin) => Ledger::read_held(database.host(), origin),
            None => Ledger::read(database.host()),
        })
    }

    /// Whether the machine has ever sent a call to another one, or got one.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn exchanges_calls(&self) -> Result<bool, MachineFault> {
        self.read(|database, _| exchanges_calls(database.host()))
    }

    /// Reads the calls of the empty slots from the database. The slot of a call that is no longer pending stays empty.
    /// Returns false if readers cannot see the entry of one of the calls yet.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn fill_slots(&self, slots: &mut [Slot]) -> Result<bool, MachineFault> {
        self.read(|database, meta| {
            for slot in slots.iter_mut().filter(|slot| slot.call.is_none()) {
                if slot.index > meta.applied {
                    return Ok(false);
                }
                slot.call = Calls::read_with_body(database.host(), slot.id)?.map(Arc::new);
            }
            Ok(true)
        })
    }

    /// At most `limit` selected calls after the number `after`, without a leader's attempts. The token of the next page
    /// is the number after which it begins.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn list_calls(&self, filter: &CallFilter, after: u64, limit: usize) -> Result<CallList, MachineFault> {
        self.read(|database, meta| {
            let calls = Calls::read(database.host())?;
            let CallTotals { pending, oldest_us, results, parked, .. } = calls.totals;
            let handling = results.saturating_sub(parked);
            let oldest_us = oldest_us.unwrap_or(0);
            let mut list =
                CallList { pending, handling, parked, oldest_us, index: meta.applied, ..CallList::default() };
            let mut last = after;
            let mut bytes = 0;
            // One more shows whether there is another page.
            for (id, state) in calls.select(database.host(), filter, after, limit.saturating_add(1))? {
                if list.calls.len() == limit || bytes >= PAGE_BYTES_MAX {
                    list.next_page_token = last.to_string();
                    break;
                }
                bytes += list.calls.push_mut(Calls::read_listed_call(database.host(), id, state)?).encoded_len();
                last = id;
            }
            Ok(list)
        })
    }
}
