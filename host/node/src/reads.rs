//! Reads that cannot be answered yet: the leader has not confirmed them, or the machine has not applied their index.
//! This module also makes the tokens that distinguish the requests to the leader (thesis §6.4).

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use telegraft_raft::{
    Index, ReadState,
    defects::{self, Defect},
};

use crate::pending::{ReadOutcome, Responder};

/// A request to the leader for all reads that arrived in one turn.
struct ReadIndexRequest<R> {
    number: u64,
    /// Ticks since the request, or a newer one that covers it, was last repeated or sent.
    age_ticks: u32,
    requested_at: Duration,
    readers: Vec<R>,
}

/// The reads that wait on this node.
pub(crate) struct PendingReadQueue<R> {
    /// Distinguishes this run of the node from earlier ones, whose responses may still arrive.
    incarnation: u64,
    last_number: u64,
    /// The requests that the leader has not confirmed yet, oldest first.
    requests: VecDeque<ReadIndexRequest<R>>,
    /// The confirmed reads, by the index that the machine must apply before they are answered.
    confirmed: BTreeMap<Index, Vec<R>>,
    /// Number of reads in both collections.
    waiting: usize,
}

impl<R: Responder> PendingReadQueue<R> {
    pub(crate) fn new(incarnation: u64) -> Self {
        PendingReadQueue {
            incarnation,
            last_number: 0,
            requests: VecDeque::new(),
            confirmed: BTreeMap::new(),
            waiting: 0,
        }
    }

    /// Number of waiting reads.
    pub(crate) fn len(&self) -> usize {
        self.waiting
    }

    /// Whether a request to the leader is not answered yet.
    pub(crate) fn has_open_request(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Records a request for all `readers`. Returns its token.
    pub(crate) fn add_request(&mut self, now: Duration, readers: Vec<R>) -> Bytes {
        self.waiting += readers.len();
        // A read needs a request that is sent after it arrived, or its index may miss a write that was acknowledged
        // before. In class 7, a read joins a pending request.
        if defects::active(Defect::ReadRoundsReused)
            && let Some(last) = self.requests.back_mut()
        {
            last.readers.extend(readers);
            let number = last.number;
            return self.token(number);
        }
        // Tokens must never be reused, or a late response could confirm a newer request. In class 7, they start over.
        if defects::active(Defect::ReadRoundsReused) && self.requests.is_empty() {
            self.last_number = 0;
        }
        self.last_number += 1;
        self.requests.push_back(ReadIndexRequest {
            number: self.last_number,
            age_ticks: 0,
            requested_at: now,
            readers,
        });
        self.token(self.last_number)
    }

    fn token(&self, number: u64) -> Bytes {
        [self.incarnation.to_be_bytes(), number.to_be_bytes()].concat().into()
    }

    /// Counts a tick. Once the oldest request is `again_after_ticks` old, it or its response may have been lost. Then
    /// this returns the token of the newest request, to be sent again: its response confirms all of them.
    ///
    /// The token stays the same, because on a slow link the first response may still be on its way.
    pub(crate) fn tick(&mut self, again_after_ticks: u32) -> Option<Bytes> {
        for request in &mut self.requests {
            request.age_ticks += 1;
        }
        if self.requests.front()?.age_ticks < again_after_ticks {
            return None;
        }
        for request in &mut self.requests {
            request.age_ticks = 0;
        }
        Some(self.token(self.last_number))
    }

    /// Records that the leader confirmed a request. Returns when the request was first made; `None` if no open request
    /// has this token.
    ///
    /// That confirms the older requests too: their reads began before this request, so its index covers all writes that
    /// they must see.
    pub(crate) fn on_confirmed(&mut self, state: &ReadState) -> Option<Duration> {
        let position = self.requests.iter().position(|request| self.token(request.number) == state.context)?;
        let asked_at = self.requests[position].requested_at;
        let readers = self.requests.drain(..=position).flat_map(|request| request.readers);
        self.confirmed.entry(state.index).or_default().extend(readers);
        Some(asked_at)
    }

    /// Adds reads that need no request, and only wait until `index` is applied.
    pub(crate) fn add_confirmed(&mut self, index: Index, readers: Vec<R>) {
        self.waiting += readers.len();
        self.confirmed.entry(index).or_default().extend(readers);
    }

    /// Answers the reads that waited for an index up to `applied`.
    pub(crate) fn on_applied(&mut self, applied: Index) {
        while let Some(first) = self.confirmed.first_entry() {
            if *first.key() > applied {
                return;
            }
            let (_, readers) = first.remove_entry();
            self.waiting -= readers.len();
            readers.into_iter().for_each(|reader| reader.respond_read(ReadOutcome::At { index: applied }));
        }
    }

    /// Answers all requested reads with "no leader", because the previous leader may have dropped the requests.
    pub(crate) fn fail_open_requests(&mut self) {
        for request in self.requests.drain(..) {
            self.waiting -= request.readers.len();
            request.readers.into_iter().for_each(|reader| reader.respond_read(ReadOutcome::NoLeader));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, rc::Rc};

    use super::*;
    use crate::pending::WriteOutcome;

    const NOW: Duration = Duration::ZERO;

    type Answers = Rc<RefCell<Vec<(u32, ReadOutcome)>>>;
    struct Note(u32, Answers);
    impl Responder for Note {
        fn respond(self, outcome: WriteOutcome) {
            unreachable!("no write was requested: {outcome:?}");
        }
        fn respond_read(self, outcome: ReadOutcome) {
            self.1.borrow_mut().push((self.0, outcome));
        }
    }

    #[test]
    fn a_confirmed_read_waits_for_its_index() {
        let answers = Answers::default();
        let mut reads = PendingReadQueue::new(7);
        let token = reads.add_request(NOW, vec![Note(1, answers.clone()), Note(2, answers.clone())]);
        reads.on_confirmed(&ReadState { index: 5, context: token.clone() });
        reads.on_confirmed(&ReadState { index: 3, context: token });
        reads.on_applied(4);
        assert!(answers.borrow().is_empty());
        reads.on_applied(6);
        assert_eq!(*answers.borrow(), [(1, ReadOutcome::At { index: 6 }), (2, ReadOutcome::At { index: 6 })]);
        assert_eq!(reads.len(), 0);
    }

    #[test]
    fn a_response_to_an_earlier_run_finds_no_reader() {
        let answers = Answers::default();
        let earlier = PendingReadQueue::<Note>::new(6).token(1);
        let mut reads = PendingReadQueue::new(7);
        reads.add_request(NOW, vec![Note(1, answers.clone())]);
        reads.on_confirmed(&ReadState { index: 1, context: earlier });
        reads.on_applied(9);
        assert!(answers.borrow().is_empty());
    }

    #[test]
    fn a_late_response_confirms_its_own_reads_and_older_ones_but_no_newer_ones() {
        let answers = Answers::default();
        let mut reads = PendingReadQueue::new(7);
        let [_, second, third] = [1, 2, 3].map(|number| reads.add_request(NOW, vec![Note(number, answers.clone())]));
        for _ in 0..3 {
            assert_eq!(reads.tick(2), None);
            assert_eq!(reads.tick(2), Some(third.clone()));
        }
        reads.on_confirmed(&ReadState { index: 1, context: second });
        reads.on_applied(9);
        assert_eq!(*answers.borrow(), [(1, ReadOutcome::At { index: 9 }), (2, ReadOutcome::At { index: 9 })]);
        assert_eq!(reads.len(), 1);
    }

    #[test]
    fn a_leadership_change_returns_unconfirmed_reads() {
        let answers = Answers::default();
        let mut reads = PendingReadQueue::new(7);
        let token = reads.add_request(NOW, vec![Note(1, answers.clone())]);
        reads.add_request(NOW, vec![Note(2, answers.clone())]);
        reads.on_confirmed(&ReadState { index: 5, context: token });
        reads.fail_open_requests();
        assert_eq!(*answers.borrow(), [(2, ReadOutcome::NoLeader)]);
        reads.on_applied(5);
        assert_eq!(answers.borrow().len(), 2);
    }
}
