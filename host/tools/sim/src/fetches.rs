//! Snapshots as files, and how they travel. The machine's own code writes, checks, accepts and restores them. The
//! stream between two hosts is a model: its chunks are lost or damaged, and it continues where the receiver's file
//! ends, also after a restart.

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use telegraft_machine::{SnapshotFolder, decode_snapshot_info, encode_snapshot_info, has_arrived_intact};
use telegraft_node::Input;
use telegraft_ports::{MachineFault, conf_state};
use telegraft_proto::internal::{SnapshotFile, SnapshotInfo};
use telegraft_raft::{Index, Message, NodeId, Snapshot, SnapshotMeta};

use crate::{
    counts::RareEvent,
    judge::{Violation, unexpected_fault},
    machine::parcel::{content_of, file_fault},
    process::{MachineJob, Process, RunningProcess, SnapshotFetch},
    settings::Micros,
    world::{Event, World},
};

/// Number of snapshots that a node keeps.
const SNAPSHOTS_KEPT: usize = 2;
/// The possible sizes of a chunk, in bytes.
const CHUNK_BYTES: RangeInclusive<usize> = 8 << 10..=96 << 10;
/// While there are faults, one in so many chunks is lost, even on a good network. That breaks the stream.
const LOST_ONE_IN: u8 = 16;
/// While there are faults, one in so many chunks has a flipped bit.
const DAMAGED_ONE_IN: u8 = 48;
/// Number of broken streams after which a fetch is given up, and the pause after each.
const ATTEMPTS_MAX: u32 = 10;
const ATTEMPT_PAUSE: Micros = 50_000;
/// How long a finished fetch waits until the node has accepted its snapshot, and the interval at which it checks that.
const HANDOVER_TIMEOUT: Micros = 500_000;
const HANDOVER_POLL_INTERVAL: Micros = 10_000;

/// The snapshots of a node; `None` if its machine has no files.
pub(crate) fn snapshots_of(process: &Process) -> Option<SnapshotFolder> {
    process.machine_disk.folder().map(SnapshotFolder::new)
}

/// Writes a snapshot's files, and removes the older ones. Returns the data that describes it to followers; `None` if it
/// cannot be taken at this moment.
pub(crate) fn take_snapshot(
    folder: &SnapshotFolder,
    running: &mut RunningProcess,
) -> Result<Option<Bytes>, MachineFault> {
    running.machine.make_visible()?;
    let meta = running.node.snapshot_meta(running.machine.applied_index());
    let (Some(reader), Some(meta)) = (running.machine.reader(), meta) else { return Ok(None) };
    let reserve_bytes = 0;
    let Some(info) = folder.take(reader, reserve_bytes)? else { return Ok(None) };
    let info = SnapshotInfo { term: meta.term, conf_state: Some(conf_state::to_proto(meta.conf_state)), ..info };
    folder.complete(&info)?;
    // A machine that is being rebuilt is behind its newest snapshots.
    let mut kept: Vec<Index> = folder.list()?.iter().rev().take(SNAPSHOTS_KEPT).map(|info| info.index).collect();
    kept.push(info.index);
    folder.keep_only(&kept)?;
    Ok(Some(encode_snapshot_info(&info)))
}

impl World {
    /// Begins to fetch the files of a snapshot from the node `from`, unless the process is already fetching one.
    /// `message` is the leader's message that has announced the snapshot; `None` if the machine has asked for it.
    pub(crate) fn begin_fetch(
        &mut self,
        node: NodeId,
        from: NodeId,
        info: SnapshotInfo,
        message: Option<Message>,
    ) -> Result<(), Violation> {
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        let (Some(folder), Some(running)) = (snapshots_of(process), &mut process.running) else { return Ok(()) };
        if running.fetch.is_some() {
            return Ok(());
        }
        // A part that arrived earlier is used again if it is of the same file.
        let partial = |file: &SnapshotFile| {
            let digits: String = file.sha256.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
            Some(folder.incoming(&file.name)?.with_extension(digits))
        };
        let partials: Vec<PathBuf> = info.files.iter().filter_map(partial).collect();
        let wanted: Vec<&Path> = partials.iter().map(PathBuf::as_path).collect();
        folder.clear_incoming(&wanted).map_err(|fault| unexpected_fault(node, &fault))?;
        let index = info.index;
        running.fetch = Some(SnapshotFetch {
            from,
            info,
            message,
            partials,
            checked_files: 0,
            attempts: 0,
            is_connected: false,
            handed_over_at: None,
        });
        let incarnation = process.incarnation;
        self.trace.line(self.now, || format!("n{node} fetches the snapshot at {index} from n{from}"));
        self.schedule_after(1, Event::Fetch(node, incarnation));
        Ok(())
    }

    /// Takes the next step of a node's fetch.
    pub(crate) fn continue_fetch(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(running) = self.running(node) else { return Ok(()) };
        let Some(mut fetch) = running.fetch.take() else { return Ok(()) };
        if running.is_quarantined {
            return Ok(());
        }
        // A node that has got this far by other means needs no files. It only gets the message, and confirms it.
        let has_state = match fetch.message {
            Some(_) => running.node.raft().commit_index() >= fetch.info.index,
            None => running.machine.applied_index() >= fetch.info.index,
        };
        let next_delay = match fetch.handed_over_at {
            // The fetch stays until its snapshot is in use, so that no other fetch begins. The node may drop a leader's
            // message, so the wait for that has a time limit.
            Some(passed_at) => {
                let has_timed_out = fetch.message.is_some() && self.now >= passed_at + HANDOVER_TIMEOUT;
                Ok(if has_state || has_timed_out { None } else { Some(HANDOVER_POLL_INTERVAL) })
            }
            None if has_state || fetch.checked_files == fetch.partials.len() => {
                self.hand_over_snapshot(node, &mut fetch, has_state)
            }
            None => self.fetch_file(node, &mut fetch),
        };
        if let Some(delay) = next_delay.map_err(|fault| unexpected_fault(node, &fault))?
            && let Some(process) = self.processes.get_mut(&node)
            && let Some(running) = &mut process.running
        {
            running.fetch = Some(fetch);
            let incarnation = process.incarnation;
            self.schedule_after(delay, Event::Fetch(node, incarnation));
        }
        Ok(())
    }

    /// Appends a chunk to the next file, or checks that file. Returns the time until the next step; `None` if the fetch
    /// fails.
    fn fetch_file(&mut self, node: NodeId, fetch: &mut SnapshotFetch) -> Result<Option<Micros>, MachineFault> {
        let file = &fetch.info.files[fetch.checked_files];
        let partial = &fetch.partials[fetch.checked_files];
        let offset = fs::metadata(partial).map_or(0, |file| file.len());
        if offset >= file.bytes {
            if has_arrived_intact(file, partial)? {
                fetch.checked_files += 1;
                fetch.is_connected = false;
                return Ok(Some(1));
            }
            fs::remove_file(partial).map_err(file_fault)?;
            self.record_rare_event(node, RareEvent::FileRefused);
            self.withdraw_if_damaged(fetch.from);
            return Ok(None);
        }
        let Some((chunk, delay)) = self.send_chunk(fetch.from, node, fetch.info.index, file, offset) else {
            fetch.attempts += 1;
            fetch.is_connected = false;
            return Ok((fetch.attempts < ATTEMPTS_MAX).then_some(ATTEMPT_PAUSE));
        };
        let was_connected = std::mem::replace(&mut fetch.is_connected, true);
        if !was_connected && offset > 0 {
            self.record_rare_event(node, RareEvent::FetchResumed);
        }
        let append = || {
            partial.parent().map_or(Ok(()), fs::create_dir_all)?;
            OpenOptions::new().create(true).append(true).open(partial)?.write_all(&chunk)
        };
        append().map_err(file_fault)?;
        self.trace.event(&[19, self.now, node, offset, chunk.len() as u64]);
        Ok(Some(delay))
    }

    /// The chunk at `offset` of a snapshot's file as it arrives, and the time that it takes. `None` if the stream
    /// breaks.
    fn send_chunk(
        &mut self,
        from: NodeId,
        to: NodeId,
        index: Index,
        file: &SnapshotFile,
        offset: u64,
    ) -> Option<(Vec<u8>, Micros)> {
        let sender = self.processes.get(&from)?;
        if !self.is_reachable_from(from, to) {
            return None;
        }
        let Ok(content) = content_of(&snapshots_of(sender)?, index, file) else {
            if sender.disk.withdraw_snapshot(index) {
                self.record_rare_event(from, RareEvent::SnapshotWithdrawn);
            }
            return None;
        };
        let start = usize::try_from(offset).ok()?;
        let end = usize::try_from(file.bytes).ok()?.min(start + self.rng.usize(CHUNK_BYTES));
        let mut chunk = content.get(start..end)?.to_vec();
        let delay = match self.network.send(from, to).first().copied() {
            Some(delay) if self.healed || self.rng.u8(..LOST_ONE_IN) > 0 => delay,
            _ => {
                self.record_rare_event(to, RareEvent::ChunkLost);
                return None;
            }
        };
        if !self.healed && self.rng.u8(..DAMAGED_ONE_IN) == 0 {
            let at = self.rng.usize(..chunk.len());
            chunk[at] ^= 1 << self.rng.u8(..8);
        }
        Some((chunk, delay))
    }

    /// Lets a node whose file has arrived damaged check the snapshot that it offers, and withdraw it if it is damaged.
    fn withdraw_if_damaged(&mut self, node: NodeId) {
        let Some(process) = self.processes.get(&node) else { return };
        if let (Some(folder), Some(info)) = (snapshots_of(process), offered_files(process))
            && !folder.is_undamaged(&info)
            && process.disk.withdraw_snapshot(info.index)
        {
            self.record_rare_event(node, RareEvent::SnapshotWithdrawn);
        }
    }

    /// Moves the complete files to the machine, and tells the node or the machine's stage. With `has_state`, the node
    /// is already at the snapshot's index, and no files are moved. Returns the time until the fetch's next step.
    fn hand_over_snapshot(
        &mut self,
        node: NodeId,
        fetch: &mut SnapshotFetch,
        has_state: bool,
    ) -> Result<Option<Micros>, MachineFault> {
        let Some(process) = self.processes.get_mut(&node) else { return Ok(None) };
        let (Some(folder), Some(running)) = (snapshots_of(process), &mut process.running) else { return Ok(None) };
        if !has_state && let Some(reader) = running.machine.reader() {
            folder.accept(reader, &fetch.info, &fetch.partials)?;
            self.counts.increment(RareEvent::SnapshotStreamed);
        }
        fetch.handed_over_at = Some(self.now);
        if let Some(mut message) = fetch.message.clone() {
            // The leader may have changed during the fetch. A snapshot is committed, so it is valid whoever leads now.
            let leader = running.node.raft().leader();
            let term = running.node.raft().term();
            if leader != 0 && leader != node && term >= message.term {
                message.from = leader;
                message.term = term;
            }
            self.send_input(node, Input::Peer(message));
        } else if !has_state {
            let conf_state = conf_state::from_proto(fetch.info.conf_state.clone().unwrap_or_default());
            let meta = SnapshotMeta { conf_state, index: fetch.info.index, term: fetch.info.term };
            running.backlog.replace_by(Snapshot { meta, data: encode_snapshot_info(&fetch.info) });
            running.jobs.push_front(MachineJob::Apply(Vec::new()));
            self.start_machine(node);
        }
        Ok(Some(HANDOVER_POLL_INTERVAL))
    }

    /// Whether a node would answer a call of another one now.
    pub(crate) fn is_reachable_from(&self, node: NodeId, caller: NodeId) -> bool {
        let runs = |process: &Process| process.running.is_some() && process.paused_until <= self.now;
        self.processes.get(&node).is_some_and(runs)
            && self.network.carries(node, caller)
            && self.network.carries(caller, node)
    }
}

/// The snapshot that a node offers, if it is in files.
pub(crate) fn offered_files(process: &Process) -> Option<SnapshotInfo> {
    decode_snapshot_info(&process.disk.offered_snapshot()?.data)
}
