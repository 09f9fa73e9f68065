//! Messages from peers: the protobuf frames, their conversion, and the consensus core that receives them.
#![no_main]

use arbitrary::{Arbitrary, Result, Unstructured};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use prost::Message as _;
use telegraft_proto::internal::{ConfState, RaftEntry, RaftFrame, RaftFrames, RaftMessage, RaftSnapshot};
use telegraft_raft::{ConfChangeV2, Config, MemStorage, Raft, invariants};
use telegraft_server::wire::from_wire;

#[derive(Debug)]
enum Event {
    /// A peer's frames, as bytes.
    Frames(Vec<u8>),
    Tick,
    Propose,
    Read,
    /// The host does the work that the core has handed out.
    Work,
}

impl<'a> Arbitrary<'a> for Event {
    fn arbitrary(u: &mut Unstructured<'a>) -> Result<Self> {
        Ok(match u.int_in_range(0..=9)? {
            0 => Event::Frames(u.arbitrary()?),
            1..=5 => {
                let frame = RaftFrame { group: 1, messages: vec![message(u)?] };
                Event::Frames(RaftFrames { frames: vec![frame], ..Default::default() }.encode_to_vec())
            }
            6 => Event::Tick,
            7 => Event::Propose,
            8 => Event::Read,
            _ => Event::Work,
        })
    }
}

/// A term or an index: mostly a small one.
fn number(u: &mut Unstructured<'_>) -> Result<u64> {
    if u.ratio(7, 8)? { u.int_in_range(0..=12) } else { u.arbitrary() }
}

fn message(u: &mut Unstructured<'_>) -> Result<RaftMessage> {
    let index = number(u)?;
    let log_term = number(u)?;
    let mut entries = Vec::new();
    for offset in 0..u.int_in_range(0..=3)? {
        // Entries that do not follow each other are refused at once.
        let follows = u.ratio(7, 8)?;
        let (term, at) =
            if follows { (log_term.max(1), index.wrapping_add(offset + 1)) } else { (number(u)?, number(u)?) };
        entries.push(RaftEntry { term, index: at, kind: u.int_in_range(0..=3)?, data: bytes(u)? });
    }
    let snapshot = if u.ratio(1, 4)? {
        let conf_state = ConfState {
            voters: ids(u)?,
            learners: ids(u)?,
            voters_outgoing: ids(u)?,
            learners_next: ids(u)?,
            auto_leave: u.arbitrary()?,
        };
        Some(RaftSnapshot { index: number(u)?, term: number(u)?, conf_state: Some(conf_state), data: bytes(u)? })
    } else {
        None
    };
    Ok(RaftMessage {
        kind: u.int_in_range(0..=15)?,
        from: u.int_in_range(0..=4)?,
        to: 1,
        term: number(u)?,
        log_term,
        index,
        entries,
        commit: number(u)?,
        vote: number(u)?,
        reject: u.arbitrary()?,
        reject_hint: number(u)?,
        context: bytes(u)?,
        snapshot,
    })
}

fn bytes(u: &mut Unstructured<'_>) -> Result<Bytes> {
    let len = u.int_in_range(0..=12)?;
    u.bytes(len).map(Bytes::copy_from_slice)
}

fn ids(u: &mut Unstructured<'_>) -> Result<Vec<u64>> {
    (0..u.int_in_range(0..=3)?).map(|_| u.int_in_range(0..=5)).collect()
}

/// Does all work, as a host does.
fn work(raft: &mut Raft<MemStorage>) {
    for _ in 0..50 {
        if !raft.has_ready() {
            return;
        }
        let ready = raft.ready();
        if let Some(snapshot) = ready.snapshot {
            raft.storage_mut().apply_snapshot(snapshot);
        }
        raft.storage_mut().append(&ready.entries).expect("entries follow the log");
        if let Some(hard_state) = ready.hard_state {
            raft.storage_mut().set_hard_state(hard_state);
        }
        if let Some(ticket) = ready.append {
            raft.persisted(ticket);
        }
        for entry in &ready.committed_entries {
            if let Ok(change) = ConfChangeV2::decode(entry) {
                raft.apply_conf_change(&change);
            }
            raft.applied(entry.index);
        }
    }
}

fuzz_target!(|input: (bool, Vec<Event>)| {
    let (pre_vote, events) = input;
    let conf_state = telegraft_raft::ConfState { voters: vec![1, 2, 3], ..Default::default() };
    let mut config = Config::new(1, 7);
    (config.pre_vote, config.check_quorum, config.async_storage_writes) = (pre_vote, true, true);
    config.election_ticks = 3;
    let mut raft = Raft::new(config, MemStorage::with_conf_state(conf_state)).expect("an empty log starts");
    for event in events {
        match event {
            Event::Frames(bytes) => {
                let frames = RaftFrames::decode(&*bytes).unwrap_or_default().frames;
                for message in frames.into_iter().flat_map(|frame| frame.messages).filter_map(from_wire) {
                    let _ = raft.step(message);
                }
            }
            Event::Tick => raft.tick(),
            Event::Propose => drop(raft.propose(vec![Bytes::from_static(b"x")])),
            Event::Read => raft.read_index(Bytes::from_static(b"r")),
            Event::Work => work(&mut raft),
        }
        assert_eq!(invariants::check(&raft), Ok(()));
        assert_eq!(raft.fault(), None);
    }
});
