//! [`Measurement`]: what the frames of a statement really hold. Everything here decides results.
//!
//! The frames are read whenever one begins, and in between by one of two [methods](MeasurementMethod). All readings
//! happen at the same steps on every replica. The sum must also cover what is loaded before the next reading.
//!
//! With probes, each load is announced, so the sum includes an *allowance* for loads. The frames are read when it is
//! used up.
//!
//! With sampling, the frames are read at the first [check](super::paths) after each [`STEPS_PER_MEASUREMENT`]:
//!
//! | until the next reading | what counts for it |
//! |---|---|
//! | the steps until a reading is due | so many times the most that one instruction loads |
//! | the way to the next check, in the statement's own program | the estimate of that program |
//! | the same in the subprogram where that way begins, and in the one where it ends | twice the estimate of the largest one |
//! | the same in the subprograms that end in between | for each, its heaviest path from a return to its end |

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use super::{
    outline::{FrameRole, Outline},
    registers::{Caller, Frame, Register},
};
use crate::{
    footprint::{DOCUMENTS_CACHED, MemoryEstimate, block_bytes, document_bytes},
    vdbe::{Instruction, Program, StoredProgram, Vdbe, op},
};

/// Number of VM steps after which sampling reads the frames again. It divides the steps of a tick.
pub(crate) const STEPS_PER_MEASUREMENT: i32 = 25;

/// Nothing is read while the estimate is at most the bound divided by this. Reading takes time, and could gain little.
const ESTIMATED_SHARE: u32 = 8;
/// Sampling is used only if what it must count beforehand is at most the bound divided by this.
const UNSEEN_SHARE: u32 = 4;
/// The allowance for loads is the bound divided by this. A smaller one would have the frames read more often.
const ALLOWANCE_SHARE: u32 = 32;

/// How a measurement gets to read the frames while a program runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MeasurementMethod {
    /// From SQLite's progress handler. This leaves the statement unchanged, so it can stay in the cache. But whole
    /// programs may run between two readings, so it suits only small ones.
    Sampling,
    /// From [probes](crate::vdbe::probes), which must be inserted into the statement first.
    Probes,
}

impl MeasurementMethod {
    /// The method for a statement with this reach and this bound. Returns `None` if its estimate is small, and cannot
    /// grow.
    pub(crate) fn choose(reserve: MemoryEstimate, reach: i32, bound_bytes: u32, is_ddl: bool) -> Option<Self> {
        let own_bytes = reserve.own_bytes(reach);
        if own_bytes > i64::from(bound_bytes / ESTIMATED_SHARE) {
            return Some(Self::Probes);
        }
        if !reserve.has_subprograms() {
            return None;
        }
        let step_bytes = reserve.called_copy_bytes(reach);
        let unseen_bytes = own_bytes + unseen_by_sampling(reserve, reach, step_bytes);
        // DDL runs statements of SQLite's own. They call the progress handler too, and so would move the samples and
        // the ticks.
        if is_ddl || unseen_bytes > i64::from(bound_bytes / UNSEEN_SHARE) {
            Some(Self::Probes)
        } else {
            Some(Self::Sampling)
        }
    }
}

/// The most bytes that subprograms load between two samples, except on their ways out, if one step loads at most
/// `step_bytes`.
fn unseen_by_sampling(reserve: MemoryEstimate, reach: i32, step_bytes: i64) -> i64 {
    i64::from(STEPS_PER_MEASUREMENT) * step_bytes + 2 * reserve.called_bytes(reach)
}

/// A frame that has begun.
struct FrameState {
    frame: Frame,
    program: StoredProgram,
    role: FrameRole,
    /// The JSON documents that it had cached when it last called a subprogram, in bytes. 0 once it has ended.
    document_bytes: i64,
    /// Its part of the sum.
    counted_bytes: i64,
}

/// The measurement of one run of a statement.
pub(crate) struct Measurement {
    method: MeasurementMethod,
    reach: i32,
    reserve: MemoryEstimate,
    bound_bytes: u32,
    /// Whether the frames are read. Sampling begins to read them only when the estimate has become large.
    is_needed: bool,
    /// `None` with sampling, where the statement's own program counts by its estimate.
    own_outline: Option<Outline>,
    /// The outlines of subprograms, by their addresses.
    outlines: BTreeMap<usize, Outline>,
    /// All frames, by their addresses.
    frames: BTreeMap<usize, FrameState>,
    /// The running frames, from the statement's own to the innermost one.
    stack: Vec<usize>,
    /// The frames that have run since they were last read.
    changed: BTreeSet<usize>,
    frames_bytes: i64,
    /// With sampling, the most that one instruction of an outlined program loads.
    step_bytes: i64,
    /// With probes, the allowance for loads, and the part of it that is not used yet.
    allowance_bytes: i64,
    unused_allowance_bytes: i64,
}

impl Measurement {
    /// A measurement by sampling, for a statement with this reach and this bound.
    pub(crate) fn by_sampling(reserve: MemoryEstimate, reach: i32, bound_bytes: u32) -> Self {
        Self {
            method: MeasurementMethod::Sampling,
            reach,
            reserve,
            bound_bytes,
            is_needed: reserve.bytes(reach) > i64::from(bound_bytes / ESTIMATED_SHARE),
            own_outline: None,
            outlines: BTreeMap::new(),
            frames: BTreeMap::new(),
            stack: Vec::new(),
            changed: BTreeSet::new(),
            frames_bytes: reserve.own_bytes(reach),
            step_bytes: 0,
            allowance_bytes: 0,
            unused_allowance_bytes: 0,
        }
    }

    /// A measurement by the probes that were inserted into a statement. `program` is the statement's own.
    pub(crate) fn by_probes(program: Program<'_>, reserve: MemoryEstimate, reach: i32, bound_bytes: u32) -> Self {
        let outline = Outline::with_probes(program, reach);
        Self {
            method: MeasurementMethod::Probes,
            is_needed: true,
            frames_bytes: outline.initial_bytes(),
            own_outline: Some(outline),
            ..Self::by_sampling(reserve, reach, bound_bytes)
        }
    }

    pub(crate) fn method(&self) -> MeasurementMethod {
        self.method
    }

    /// The most bytes that the statement can hold in short blocks before the next reading; `None` while nothing is
    /// read.
    pub(super) fn bytes(&self) -> Option<i64> {
        let unseen_bytes = match self.method {
            MeasurementMethod::Sampling => unseen_by_sampling(self.reserve, self.reach, self.step_bytes),
            // No probe announces the cursors that the innermost frame opens, nor the next frame, which exists before it
            // is reported.
            MeasurementMethod::Probes => self.allowance_bytes + 2 * self.reserve.called_fixed_bytes(),
        };
        // The JSON documents of a frame are read when it calls a subprogram, and are freed when it ends. So only the
        // innermost frame can have documents that were not read.
        let unread_document_bytes = DOCUMENTS_CACHED * document_bytes(self.reach);
        self.is_needed.then_some(self.frames_bytes + unseen_bytes + unread_document_bytes)
    }

    /// Whether the running program of the statement is the one that was outlined. SQLite compiles a statement again if
    /// it has expired, and the new program has no probes.
    pub(super) fn matches_program(&self, program: Program<'_>) -> bool {
        self.own_outline.as_ref().is_none_or(|outline| outline.instruction_count == program.instruction_count())
    }

    /// Takes the load that a probe announces from the allowance. If too little is left, reads the frames and renews the
    /// allowance.
    ///
    /// # Safety
    ///
    /// As for [`Measurement::begin_frame`].
    pub(super) unsafe fn allow_load(&mut self, vdbe: Vdbe<'_>, load: Instruction<'_>, estimated_bytes: i64) {
        // SAFETY: the caller ensures it.
        let load_bytes = unsafe { self.load_bytes(Frame::running_in(vdbe), load) };
        if load_bytes > self.unused_allowance_bytes {
            // SAFETY: the caller ensures it.
            unsafe { self.continue_in(vdbe, estimated_bytes) };
            self.allowance_bytes = load_bytes.max((self.bound_bytes / ALLOWANCE_SHARE).into());
            self.unused_allowance_bytes = self.allowance_bytes;
        }
        self.unused_allowance_bytes -= load_bytes;
    }

    /// The most bytes in short blocks that an instruction of this frame is about to load.
    ///
    /// # Safety
    ///
    /// As for [`Measurement::begin_frame`].
    unsafe fn load_bytes(&self, frame: Frame, load: Instruction<'_>) -> i64 {
        let longest_bytes = block_bytes(self.reach.into(), load.builds());
        if load.opcode != op::COPY {
            return longest_bytes;
        }
        // One `Copy` may fill 2,000 registers, so it counts by the values that it copies.
        let first_source = load.operands[0];
        let numbers = first_source..first_source + load.filled().1;
        // SAFETY: the caller ensures it.
        let sources = numbers.filter_map(|number| unsafe { frame.register(number) });
        sources.map(Register::copy_bytes).sum()
    }

    /// Notes that a program begins, and reads the frames. `estimated_bytes` is the statement's estimate so far.
    ///
    /// # Safety
    ///
    /// The statement runs, and waits for this call. All calls are for one run of it, and only the first call of this
    /// function is for the statement's own program.
    pub(super) unsafe fn begin_frame(&mut self, vdbe: Vdbe<'_>, estimated_bytes: i64) {
        let frame = Frame::running_in(vdbe);
        let is_own = self.stack.is_empty();
        if !is_own {
            // SAFETY: only the first frame is no subprogram's.
            let caller = unsafe { Caller::of(vdbe) };
            self.return_to(caller.address);
            self.frames.entry(caller.address).and_modify(|tracked| tracked.document_bytes = caller.document_bytes);
        } else if self.own_outline.is_some() {
            // SAFETY: the first frame is the statement's own, and it begins now.
            unsafe { frame.forget_earlier_run() };
        }
        let role = if is_own { FrameRole::Statement } else { FrameRole::RunningSubprogram };
        let tracked = self.frames.entry(frame.address()).or_insert_with(|| FrameState {
            frame,
            program: vdbe.program().stored(),
            role,
            document_bytes: 0,
            counted_bytes: if is_own { self.frames_bytes } else { 0 },
        });
        tracked.role = role;
        self.stack.push(frame.address());
        self.changed.insert(frame.address());
        // SAFETY: the caller ensures it.
        unsafe { self.read_changed(estimated_bytes) };
    }

    /// Notes which frame runs now, and reads the frames.
    ///
    /// # Safety
    ///
    /// As for [`Measurement::begin_frame`].
    pub(super) unsafe fn continue_in(&mut self, vdbe: Vdbe<'_>, estimated_bytes: i64) {
        // The estimate grows only when a frame begins, and its caller then shows which frames have ended.
        if !self.is_needed {
            return;
        }
        let address = Frame::running_in(vdbe).address();
        // Otherwise this frame is about to begin, which is reported next.
        if self.frames.get(&address).is_some_and(|tracked| tracked.role != FrameRole::EndedSubprogram) {
            self.return_to(address);
            // SAFETY: the caller ensures it.
            unsafe { self.read_changed(estimated_bytes) };
        }
    }

    /// Notes that all programs have ended which this frame has called. SQLite does not report their ends.
    fn return_to(&mut self, address: usize) {
        while let [_, .., innermost] = self.stack[..]
            && innermost != address
        {
            self.stack.pop();
            self.changed.insert(innermost);
            self.frames.entry(innermost).and_modify(|tracked| {
                tracked.role = FrameRole::EndedSubprogram;
                tracked.document_bytes = 0;
            });
        }
        self.changed.insert(address);
    }

    /// # Safety
    ///
    /// As for [`Measurement::begin_frame`].
    unsafe fn read_changed(&mut self, estimated_bytes: i64) {
        self.is_needed |= estimated_bytes > i64::from(self.bound_bytes / ESTIMATED_SHARE);
        if !self.is_needed {
            return;
        }
        for address in mem::take(&mut self.changed) {
            let Some(tracked) = self.frames.get_mut(&address) else { continue };
            let is_own = tracked.role == FrameRole::Statement;
            let outline = if is_own {
                let Some(outline) = &self.own_outline else { continue };
                outline
            } else {
                // SAFETY: a statement keeps its subprograms.
                let program = unsafe { tracked.program.get() };
                let outline = || match self.method {
                    MeasurementMethod::Sampling => Outline::without_probes(program, self.reach),
                    MeasurementMethod::Probes => Outline::with_probes(program, self.reach),
                };
                &*self.outlines.entry(program.address()).or_insert_with(outline)
            };
            let bytes_max = if is_own { self.reserve.own_bytes(self.reach) } else { outline.estimated_bytes };
            // SAFETY: the caller ensures it.
            let frame_bytes = unsafe { outline.bytes(tracked.frame, tracked.role) };
            let bytes = (frame_bytes + tracked.document_bytes).min(bytes_max);
            self.frames_bytes += bytes - mem::replace(&mut tracked.counted_bytes, bytes);
            self.step_bytes = self.step_bytes.max(outline.step_bytes);
        }
    }
}
