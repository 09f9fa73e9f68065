//! [`Measurement`]: what the frames of a statement really hold. Everything here decides results.
//!
//! The frames are read whenever one begins, and at the first [check](super::paths) after each [`STEPS_PER_MEASUREMENT`]. Both
//! happen at the same steps on every replica. The sum must also cover what is loaded before the next reading:
//!
//! | until the next reading | what counts for it |
//! |---|---|
//! | the steps until a reading is due | so many times the most that one instruction loads |
//! | the way to the next check, in the statement's own program | its heaviest path |
//! | the same in the subprogram where that way begins, and in the one where it ends | twice the estimate of the largest one |
//! | the same in the subprograms that end in between | for each, its heaviest path from a return to its end |

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use super::{outline::Outline, paths::Paths, registers::Frame};
use crate::{
    footprint::Reserve,
    vdbe::{Program, StoredProgram, Vdbe},
};

/// Number of VM steps after which the frames are read again. It divides the steps of a tick.
pub(crate) const STEPS_PER_MEASUREMENT: i32 = 25;

/// Nothing is read while the estimate is at most the bound divided by this. Reading takes time, and could gain little.
const ESTIMATED_SHARE: u32 = 8;

/// A frame that has begun.
struct FrameState {
    frame: Frame,
    program: StoredProgram,
    /// Whether its program runs, or waits for a subprogram.
    is_running: bool,
    /// Its part of the sum.
    counted_bytes: i64,
}

/// The measurement of one run of a statement.
pub(crate) struct Measurement {
    reach: i32,
    reserve: Reserve,
    /// The estimate above which the frames are read.
    threshold_bytes: i64,
    /// Whether the estimate has exceeded that.
    is_needed: bool,
    /// `None` if the statement's own program is small enough to count by its estimate.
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
    /// The most that one instruction of an outlined program loads.
    step_bytes: i64,
}

impl Measurement {
    /// The measurement for a statement with this reach and this bound. Returns `None` if it could not gain much.
    pub(crate) fn new(reserve: Reserve, reach: i32, bound_bytes: u32) -> Option<Self> {
        let threshold_bytes = i64::from(bound_bytes / ESTIMATED_SHARE);
        let is_needed = reserve.bytes(reach) > threshold_bytes;
        (is_needed || reserve.has_subprograms()).then(|| Self {
            reach,
            reserve,
            threshold_bytes,
            is_needed,
            own_outline: None,
            outlines: BTreeMap::new(),
            frames: BTreeMap::new(),
            stack: Vec::new(),
            changed: BTreeSet::new(),
            frames_bytes: reserve.own_bytes(reach),
            step_bytes: 0,
        })
    }

    /// Whether [`Measurement::outline_own_program`] is worth its time.
    pub(crate) fn has_large_program(&self) -> bool {
        self.reserve.own_bytes(self.reach) > self.threshold_bytes
    }

    /// Has the statement's own program measured too, with parameters of these lengths. Only before the statement runs.
    pub(crate) fn outline_own_program(&mut self, program: Program<'_>, parameters: &[i64]) {
        let outline = Outline::of(program, self.reach, parameters, Paths::All);
        self.frames_bytes = self.frames_bytes.min(outline.initial_bytes());
        self.step_bytes = outline.step_bytes;
        self.own_outline = Some(outline);
    }

    /// The most bytes that the statement can hold in short blocks before the next reading; `None` while nothing is read.
    pub(super) fn bytes(&self) -> Option<i64> {
        let unseen_bytes =
            i64::from(STEPS_PER_MEASUREMENT) * self.step_bytes + 2 * self.reserve.called_bytes(self.reach);
        self.is_needed.then_some(self.frames_bytes + unseen_bytes)
    }

    /// Notes that a program begins, and reads the frames. `estimated_bytes` is the statement's estimate so far.
    ///
    /// # Safety
    ///
    /// The statement runs, and waits for this call. All calls are for one run of it.
    pub(super) unsafe fn begin_frame(&mut self, vdbe: &Vdbe, estimated_bytes: i64) {
        let frame = Frame::of(vdbe);
        let is_own = self.stack.is_empty();
        if !is_own {
            // SAFETY: only the first frame is no subprogram's.
            self.return_to(unsafe { frame.caller() });
        } else if self.own_outline.is_some() {
            // SAFETY: the first frame is the statement's own, and it begins now.
            unsafe { frame.forget_earlier_run() };
        }
        let tracked = self.frames.entry(frame.address()).or_insert_with(|| FrameState {
            frame,
            program: vdbe.program().stored(),
            is_running: true,
            counted_bytes: if is_own { self.frames_bytes } else { 0 },
        });
        tracked.is_running = true;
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
    pub(super) unsafe fn continue_in(&mut self, vdbe: &Vdbe, estimated_bytes: i64) {
        // The estimate grows only when a frame begins, and its caller then shows which frames have ended.
        if !self.is_needed {
            return;
        }
        let address = Frame::of(vdbe).address();
        // Otherwise this frame is about to begin, which is reported next.
        if self.frames.get(&address).is_some_and(|tracked| tracked.is_running) {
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
            self.frames.entry(innermost).and_modify(|tracked| tracked.is_running = false);
        }
        self.changed.insert(address);
    }

    /// # Safety
    ///
    /// As for [`Measurement::begin_frame`].
    unsafe fn read_changed(&mut self, estimated_bytes: i64) {
        self.is_needed |= estimated_bytes > self.threshold_bytes;
        if !self.is_needed {
            return;
        }
        for address in mem::take(&mut self.changed) {
            let Some(tracked) = self.frames.get_mut(&address) else { continue };
            let is_own = self.stack.first() == Some(&address);
            let outline = if is_own {
                let Some(outline) = &self.own_outline else { continue };
                outline
            } else {
                // SAFETY: a statement keeps its subprograms.
                let program = unsafe { tracked.program.get() };
                let outline = || Outline::of(program, self.reach, &[], Paths::FromReturnToEnd);
                &*self.outlines.entry(program.instructions.as_ptr().addr()).or_insert_with(outline)
            };
            let bytes_max = if is_own { self.reserve.own_bytes(self.reach) } else { outline.estimated_bytes };
            // SAFETY: the caller ensures it.
            let bytes = unsafe { outline.bytes(tracked.frame, tracked.is_running) }.min(bytes_max);
            self.frames_bytes += bytes - mem::replace(&mut tracked.counted_bytes, bytes);
            self.step_bytes = self.step_bytes.max(outline.step_bytes);
        }
    }
}
