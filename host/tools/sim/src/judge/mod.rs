//! The checkers. They observe every step of every node, and know more than any node can: what is durable on which node,
//! what has ever been committed, what each client was told. Each checker has a letter:
//!
//! | letter | what must hold | here |
//! |---|---|---|
//! | **E** | one leader per term, one vote per node and term, which it repeats when asked again | [`Judge::check_turn`], [`Judge::check_sent_message`] |
//! | **L** | equal index and term, equal entry and equal term before it (log matching) | [`Judge::check_written_entries`] |
//! | **C** | a leader holds everything that earlier terms committed; committed entries never differ (leader completeness); no node without a committed entry can be elected | [`Judge::check_turn`], [`Judge::check_commit_cannot_be_lost`] |
//! | **S** | equal outcomes, and equal state digests, at equal index on all replicas and restored backups; one engine for each write | [`Judge::check_applied_entries`], [`Judge::check_state_digest`], [`Judge::check_engine`], `after.rs` |
//! | **D** | an acknowledged write is the committed entry at its index, and stays | `after.rs` |
//! | **M** | term, commit and applied never decrease, a vote never changes, and a machine never loses what it reported as durable | [`Judge::check_turn`], [`Judge::check_start`] |
//! | **Q** | committed only when the logs of an actual quorum of the configuration in effect hold it, as reported durable to their processes; the quorums of configurations in use overlap | [`Judge::check_turn`], [`Judge::check_quorums_overlap`] |
//! | **X** | the clients' history is linearizable; other reads are of the state at their index | `after.rs` |
//! | **N** | each subscriber receives each of its events once, in order, however often it resumes | `live.rs` |
//! | **A** | each alarm fires once, in its turn, and not early | `live.rs` |
//! | **V** | the group recovers after the faults have ended | the world, in its last phase |
//! | **P** | no panic; no node stops without a cause in the simulated world | the world |

pub mod after;
mod hazards;
pub mod live;
pub mod membership;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    error::Error,
    fmt,
    ops::RangeInclusive,
};

use telegraft_node::AppliedEntry;
use telegraft_ports::chain;
use telegraft_raft::{
    Entry, EntryKind, Index, Message, MessageKind, NodeId, Role, SnapshotMeta, StorageError, Term, invariants,
};

use crate::{
    clients::outcome_hash,
    process::{Process, data_hash},
};
use membership::Members;

/// A violation of one of the rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The letter of the checker that found the violation.
    pub checker: char,
    /// What was observed.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.checker, self.what)
    }
}

/// Returns a violation of the rule with this letter.
pub fn violation<T>(checker: char, what: impl Into<String>) -> Result<T, Violation> {
    Err(Violation { checker, what: what.into() })
}

/// Converts a node's fault that nothing in the simulated world has caused to a violation of **P**.
pub(crate) fn unexpected_fault(node: NodeId, fault: &(dyn Error + 'static)) -> Violation {
    Violation { checker: 'P', what: format!("node {node}: {}", chain(fault)) }
}

/// A committed entry, as the checkers know it.
#[derive(Clone, Debug)]
pub struct CommittedEntry {
    /// The entry.
    pub entry: Entry,
    /// Hash of the entry's data.
    pub data: u64,
    /// The term of the node that first knew that the entry was committed.
    pub by: Term,
}

/// The identity of an entry, for log matching.
#[derive(Clone, Copy, PartialEq, Eq)]
struct EntryFingerprint {
    /// Hash of the entry's data and kind.
    data: u64,
    /// The term of the preceding entry; `Term::MAX` if the node did not know it.
    term_before: Term,
}

/// The state of all checkers.
pub struct Judge {
    leaders: HashMap<Term, NodeId>,
    votes: HashMap<(NodeId, Term), NodeId>,
    /// The highest term in which each node has made a promise.
    promised_terms: HashMap<NodeId, Term>,
    fingerprints: HashMap<(Index, Term), EntryFingerprint>,
    entries: HashMap<(Index, Term), Entry>,
    /// The committed entries by index. The first one is 1.
    pub committed: Vec<CommittedEntry>,
    /// The committed configurations, in the order of their indexes.
    pub members: Vec<Members>,
    /// Hash of the outcome at each index. The first one is 1.
    pub outcomes: Vec<Option<u64>>,
    digests: BTreeMap<Index, (NodeId, String)>,
    effects: BTreeMap<Index, (NodeId, [u8; 32])>,
    /// The terms in which a leader has sent entries or a snapshot.
    replicating_terms: BTreeSet<Term>,
    /// The node that has first applied an entry, and its engine.
    engines: BTreeMap<Index, (NodeId, String)>,
    /// Number of comparisons so far.
    pub checks: u64,
}

impl Judge {
    /// Creates the checkers of a new group.
    pub fn new(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Judge {
            leaders: HashMap::new(),
            votes: HashMap::new(),
            promised_terms: HashMap::new(),
            fingerprints: HashMap::new(),
            entries: HashMap::new(),
            committed: Vec::new(),
            members: vec![Members::first(voters)],
            outcomes: Vec::new(),
            digests: BTreeMap::new(),
            effects: BTreeMap::new(),
            replicating_terms: BTreeSet::new(),
            engines: BTreeMap::new(),
            checks: 0,
        }
    }

    /// The newest committed configuration.
    pub fn newest_members(&self) -> &Members {
        // The list is never empty.
        &self.members[self.members.len() - 1]
    }

    /// The highest committed index.
    pub fn commit_index(&self) -> Index {
        self.committed.len() as Index
    }

    /// The committed entry at `index`, if there is one.
    pub fn committed_at(&self, index: Index) -> Option<&CommittedEntry> {
        self.committed.get(usize::try_from(index.checked_sub(1)?).ok()?)
    }

    /// Checks a process that has just started.
    ///
    /// # Errors
    /// Violation of **M**, if the node forgot a promise.
    pub fn check_start(&mut self, process: &Process) -> Result<(), Violation> {
        let Some(running) = &process.running else { return Ok(()) };
        let id = process.id;
        let raft = running.node.raft();
        let promised = self.promised_terms.get(&id).copied().unwrap_or(0);
        if raft.term() < promised {
            return violation(
                'M',
                format!("node {id} made promises in term {promised} and starts in term {}", raft.term()),
            );
        }
        if let Some(vote) = self.votes.get(&(id, raft.term()))
            && raft.vote() != *vote
        {
            let now = raft.vote();
            return violation('M', format!("node {id} voted for {vote} in term {} and starts with {now}", raft.term()));
        }
        let applied = running.machine.applied_index();
        if applied < process.machine_durable_index {
            let durable = process.machine_durable_index;
            return violation('M', format!("node {id}'s machine called {durable} durable and starts at {applied}"));
        }
        self.checks += 3;
        Ok(())
    }

    /// Checks entries that a node passed to its log.
    ///
    /// # Errors
    /// Violation of **L**, if an entry differs from another one with the same index and term.
    pub fn check_written_entries(&mut self, process: &Process, entries: &[Entry]) -> Result<(), Violation> {
        let mut previous_term: Option<Term> = None;
        for entry in entries {
            let term_before = match previous_term {
                Some(term) => term,
                None => {
                    let raft = process.running.as_ref().map(|running| running.node.raft());
                    raft.and_then(|raft| raft.term_at(entry.index - 1).ok()).unwrap_or(Term::MAX)
                }
            };
            previous_term = Some(entry.term);
            let fingerprint = EntryFingerprint { data: data_hash(&entry.data) ^ kind_number(entry), term_before };
            let position = (entry.index, entry.term);
            let known = *self.fingerprints.entry(position).or_insert(fingerprint);
            self.entries.entry(position).or_insert_with(|| entry.clone());
            self.checks += 1;
            let has_same_predecessor = known.term_before == fingerprint.term_before
                || [known.term_before, fingerprint.term_before].contains(&Term::MAX);
            if known.data != fingerprint.data || !has_same_predecessor {
                let (index, term) = position;
                return violation(
                    'L',
                    format!("node {} has another entry at index {index} of term {term}", process.id),
                );
            }
        }
        Ok(())
    }

    /// Checks a message that a node sends.
    ///
    /// # Errors
    /// Violation of **E**, if the node votes twice in a term, or refuses the candidate that has its vote.
    pub fn check_sent_message(&mut self, message: &Message) -> Result<(), Violation> {
        self.check_vote_is_repeated(message)?;
        // Votes and acknowledgements are promises in their term. A candidate's request implies its own vote.
        let voted_for = match message.kind {
            MessageKind::Vote => Some(message.from),
            MessageKind::VoteResponse if !message.reject => Some(message.to),
            MessageKind::AppendResponse if !message.reject => None,
            _ => return Ok(()),
        };
        let promised = self.promised_terms.entry(message.from).or_default();
        *promised = message.term.max(*promised);
        let Some(candidate) = voted_for else { return Ok(()) };
        self.checks += 1;
        let first_vote = *self.votes.entry((message.from, message.term)).or_insert(candidate);
        if first_vote != candidate {
            let node = message.from;
            let term = message.term;
            return violation('E', format!("node {node} voted for {first_vote} and for {candidate} in term {term}"));
        }
        Ok(())
    }

    /// Checks a node after a turn. `holds` tells whether a node's durable log has the entry with an index and a term.
    ///
    /// # Errors
    /// Violations of **E**, **C**, **M** and **Q**, which the module documentation explains.
    pub fn check_turn(
        &mut self,
        process: &mut Process,
        holds: impl Fn(NodeId, Index, Term) -> bool,
    ) -> Result<(), Violation> {
        let id = process.id;
        let Some(running) = &mut process.running else { return Ok(()) };
        let raft = running.node.raft();
        let now = invariants::observe(raft);
        let before = running.last_observation;
        if now == before {
            return Ok(());
        }
        self.checks += 2;
        invariants::check(raft).or_else(|error| violation('P', error.to_string()))?;
        invariants::check_across(id, &before, &now).or_else(|error| violation('M', error.to_string()))?;
        if now.role == Role::Leader {
            let leader = *self.leaders.entry(now.term).or_insert(id);
            if leader != id {
                return violation('E', format!("nodes {leader} and {id} both lead term {}", now.term));
            }
            if before.role != Role::Leader || before.term != now.term {
                self.check_new_leader(id, now.term, |index| raft.term_at(index))?;
            }
        }
        let conf_indexes = running.last_observed_conf_index..=running.node.conf_index();
        for index in before.commit + 1..=now.commit {
            // The log has no entries before a snapshot that was just accepted.
            let Ok(term) = raft.term_at(index) else { continue };
            match self.committed_at(index) {
                Some(known) if known.entry.term != term => {
                    let other = known.entry.term;
                    return violation(
                        'C',
                        format!("node {id} has term {term} committed at index {index}, others {other}"),
                    );
                }
                Some(_) => self.checks += 1,
                None => self.check_first_commit(id, index, term, now.term, &conf_indexes, &holds)?,
            }
        }
        running.last_observation = now;
        running.last_observed_conf_index = *conf_indexes.end();
        Ok(())
    }

    /// Checks a node that leads a new term: its log must have everything that earlier terms committed.
    fn check_new_leader(
        &mut self,
        id: NodeId,
        term: Term,
        term_at: impl Fn(Index) -> Result<Term, StorageError>,
    ) -> Result<(), Violation> {
        let newest = self.committed.iter().rposition(|committed| committed.by < term);
        let Some(newest) = newest else { return Ok(()) };
        self.checks += 1;
        let index = newest as Index + 1;
        let expected = self.committed[newest].entry.term;
        match term_at(index) {
            Ok(found) if found == expected => Ok(()),
            // The entry was compacted away, so it was committed and applied here.
            Err(StorageError::Compacted) => Ok(()),
            found => violation(
                'C',
                format!(
                    "node {id} leads term {term} without the committed entry {index} of term {expected} (has {found:?})"
                ),
            ),
        }
    }

    /// Checks and records the entry (`index`, `term`), which the node `id` is the first to know as committed: it must
    /// be durable on a quorum. `node_term` is the node's current term. `conf_indexes` reaches from the index of the
    /// node's configuration before its turn to that after it.
    fn check_first_commit(
        &mut self,
        id: NodeId,
        index: Index,
        term: Term,
        node_term: Term,
        conf_indexes: &RangeInclusive<Index>,
        holds: impl Fn(NodeId, Index, Term) -> bool,
    ) -> Result<(), Violation> {
        if index != self.commit_index() + 1 {
            return violation(
                'Q',
                format!("node {id} has entry {index} committed, but no node knows {}", self.commit_index() + 1),
            );
        }
        let Some(entry) = self.entries.get(&(index, term)).cloned() else {
            return violation(
                'D',
                format!("node {id} has entry {index} of term {term} committed, which was never written"),
            );
        };
        // A configuration change takes effect in the turn that passes its entry to the machine. Other entries of this
        // turn may have been committed before or after it.
        let before = *conf_indexes.start();
        let after = *conf_indexes.end();
        let in_force = self.members.iter().rposition(|members| members.index <= before).unwrap_or(0);
        let possible = self.members[in_force..].iter().take_while(|members| members.index <= after.max(before));
        let has_quorum = |members: &Members| members.is_quorum(|member| holds(member, index, term));
        self.checks += 1;
        if !possible.clone().any(has_quorum) {
            let holders: Vec<NodeId> =
                self.newest_members().all().into_iter().filter(|member| holds(*member, index, term)).collect();
            let voters: Vec<_> = possible.map(|members| (&members.voters, &members.outgoing)).collect();
            return violation(
                'Q',
                format!(
                    "node {id} commits entry {index} of term {term}, durable on {holders:?} only; voters (and outgoing): {voters:?}"
                ),
            );
        }
        if entry.kind != EntryKind::Normal
            && let Some(next) = self.newest_members().after(&entry)
        {
            self.members.push(next);
        }
        let data = data_hash(&entry.data);
        self.committed.push(CommittedEntry { entry, data, by: node_term });
        Ok(())
    }

    /// Checks the entries that a machine has applied. The outcomes of those up to `on_restored` are not compared: the
    /// machine had these entries before, and has skipped them.
    ///
    /// # Errors
    /// Violation of **S**, if an outcome differs from another replica's; of **C**, if an entry is not the committed
    /// one.
    pub fn check_applied_entries(
        &mut self,
        id: NodeId,
        applied: &[AppliedEntry],
        skipped_to: Index,
    ) -> Result<(), Violation> {
        for entry in applied {
            let index = entry.index;
            match self.committed_at(index) {
                Some(known) if known.entry.term == entry.term => {}
                known => {
                    let committed = known.map(|known| known.entry.term);
                    let term = entry.term;
                    return violation(
                        'C',
                        format!("node {id} applied entry {index} of term {term}, committed is {committed:?}"),
                    );
                }
            }
            if index <= skipped_to {
                continue;
            }
            let outcome = outcome_hash(&entry.outcome);
            let at = usize::try_from(index).unwrap_or(usize::MAX);
            if self.outcomes.len() < at {
                self.outcomes.resize(at, None);
            }
            self.checks += 1;
            let known = *self.outcomes[at - 1].get_or_insert(outcome);
            if known != outcome {
                return violation(
                    'S',
                    format!("node {id} got {:?} from entry {index}, another replica something else", entry.outcome),
                );
            }
        }
        Ok(())
    }

    /// Checks a snapshot that a node has made.
    ///
    /// # Errors
    /// Violation of **Q**, if its configuration is not the one at its index; of **C**, if its term is not the entry's.
    pub fn check_snapshot(&mut self, id: NodeId, meta: &SnapshotMeta) -> Result<(), Violation> {
        self.checks += 2;
        let index = meta.index;
        let expected = self.members.iter().rev().find(|members| members.index <= index);
        let set = |ids: &[NodeId]| ids.iter().copied().collect::<BTreeSet<_>>();
        let conf = &meta.conf_state;
        let is_same = |members: &Members| {
            let own = [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next].map(|ids| set(ids));
            [&members.voters, &members.outgoing, &members.learners, &members.demoted] == own.each_ref()
        };
        if !expected.is_some_and(is_same) {
            return violation(
                'Q',
                format!("node {id}'s snapshot at {index} carries {conf:?}, but {expected:?} is in effect there"),
            );
        }
        match self.committed_at(index) {
            Some(known) if known.entry.term == meta.term => Ok(()),
            known => violation('C', format!("node {id}'s snapshot at {index} is of term {}, not {known:?}", meta.term)),
        }
    }

    /// Compares a replica's state digest with those of the others.
    ///
    /// # Errors
    /// Violation of **S**, if it differs from another replica's at the same index.
    pub fn check_state_digest(&mut self, id: NodeId, index: Index, digest: String) -> Result<(), Violation> {
        self.checks += 1;
        let (first, known) = self.digests.entry(index).or_insert_with(|| (id, digest.clone()));
        if *known != digest {
            return violation(
                'S',
                format!("nodes {first} and {id} have different state at index {index}: {known} and {digest}"),
            );
        }
        Ok(())
    }

    /// Compares a replica's effect digest with those of the others.
    ///
    /// # Errors
    /// Violation of **S**, if it differs from another replica's at the same index.
    pub fn check_effect_digest(&mut self, id: NodeId, index: Index, digest: [u8; 32]) -> Result<(), Violation> {
        self.checks += 1;
        let (first, known) = *self.effects.entry(index).or_insert((id, digest));
        if known != digest {
            return violation(
                'S',
                format!("up to index {index} the entries had other effects on node {first} than on node {id}"),
            );
        }
        Ok(())
    }
}

/// A number for an entry's kind, to mix into the hash of its data.
fn kind_number(entry: &Entry) -> u64 {
    match entry.kind {
        EntryKind::Normal => 0,
        EntryKind::ConfChange => 2,
        EntryKind::ConfChangeV2 => 4,
    }
}
