//! The failure detector. Owns the [`Verdict`] on another host, from that host's streams and frames. Reads no clock.
//!
//! Each host sends something to every other host more than once in an election timeout, or has announced a pause.
//! Callers choose the verdict at which they act, by what a mistake would cost.

use std::time::{Duration, Instant};

/// Interval of a host's heartbeats to another one for which it has long had no Raft messages.
pub const IDLE_HEARTBEAT: Duration = Duration::from_millis(500);
/// The longest pause. It ends before the receiver would probe the connection.
pub const PAUSE_MAX: Duration = Duration::from_millis(3_500);
/// The longest silence in which messages are only delayed, if the streams stay open. After a longer one, queues may
/// have overflowed. The pause of an idle host comes on top, so the sum stays well below the time after which streams
/// are closed.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The time in which a host that runs has opened its streams again.
const RECONNECTION_MAX: Duration = Duration::from_millis(600);
/// Number of election timeouts of silence that make a host suspect, if that is longer than [`DELAY_MAX`].
const SUSPECT_TIMEOUTS: u32 = 4;
/// Number of machines for each further election timeout for which a host may be silent. Tasks that look at thousands of
/// machines delay heartbeats, and would cause elections in an idle cluster.
const MACHINES_PER_TIMEOUT: usize = 2_500;

/// What this host makes of another one, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// It is heard from in time.
    Up,
    /// It has been silent for an election timeout, as a busy host sometimes is. Only elections cannot wait for more.
    Late,
    /// It is late, and silent for longer than both `DELAY_MAX` and `SUSPECT_TIMEOUTS` election timeouts. It is avoided.
    Suspect,
    /// It has no stream to this host: it has stopped, or has not answered the probes of its connections. Silence alone
    /// never means this, because replicas are moved and members are changed on this verdict.
    Down,
}

/// What delays the heartbeats of all hosts.
pub struct ClusterLoad {
    /// The factor by which ticks are longer.
    pub stretch: u32,
    /// Number of machines in the cluster.
    pub machines: usize,
}

/// The signs of life of one other host.
#[derive(Clone, Copy)]
pub struct Liveness {
    /// Number of its open streams of Raft messages: one or two, or briefly more while it reconnects.
    streams: u32,
    /// Whether it has ever had one.
    was_up: bool,
    /// When it was last heard from, or the end of the pause that it has announced.
    heard_at: Instant,
    /// The factor by which it wants ticks to be longer.
    stretch: u32,
}

impl Liveness {
    /// Begins with a host that is down.
    pub fn new(now: Instant) -> Self {
        Self { streams: 0, was_up: false, heard_at: now, stretch: 1 }
    }

    /// Records that the host has opened a stream. Returns whether it was down.
    pub fn record_stream_opened(&mut self, now: Instant) -> bool {
        self.heard_at = self.heard_at.max(now);
        self.streams += 1;
        self.was_up = true;
        self.streams == 1
    }

    /// Records the end of a stream that was [opened](Self::record_stream_opened). Returns whether the host is down.
    pub fn record_stream_closed(&mut self) -> bool {
        self.streams -= 1;
        self.is_down()
    }

    /// Records a frame, which says that the next heartbeat comes `pause` later than usual, and which `stretch` the host
    /// wants.
    pub fn record_frame(&mut self, now: Instant, pause: Duration, stretch: u32) {
        // A host has two streams. A frame without a pause on one of them does not end a pause announced on the other.
        self.heard_at = self.heard_at.max(now + pause.min(PAUSE_MAX));
        self.stretch = stretch;
    }

    /// The verdict on the host, where `timeout` is the shortest election timeout. `load` is called only if the host has
    /// been silent for at least that long, which keeps the common case cheap.
    pub fn verdict(&self, now: Instant, timeout: Duration, load: impl FnOnce() -> ClusterLoad) -> Verdict {
        let silence = self.silence(now);
        if self.is_down() {
            Verdict::Down
        } else if silence < timeout || silence < timeout.saturating_mul(load().tolerated_timeouts()) {
            Verdict::Up
        } else if silence <= DELAY_MAX.max(timeout * SUSPECT_TIMEOUTS) {
            Verdict::Late
        } else {
            Verdict::Suspect
        }
    }

    /// Whether the host is down, but for so short a time that it may only be reconnecting.
    pub fn may_reconnect(&self, now: Instant) -> bool {
        self.is_down() && self.was_up && self.silence(now) <= RECONNECTION_MAX
    }

    /// Whether messages to a host that is not up may have been lost, and not only delayed.
    pub fn may_miss_messages(&self, now: Instant) -> bool {
        self.is_down() || self.silence(now) > DELAY_MAX
    }

    /// Whether the verdict is [`Verdict::Down`], which does not depend on the time.
    pub fn is_down(&self) -> bool {
        self.streams == 0
    }

    /// The factor by which the host wants ticks to be longer. One that is down wants nothing.
    pub fn stretch(&self) -> u32 {
        if self.is_down() { 1 } else { self.stretch }
    }

    /// What is left of the pause that the host has announced.
    pub fn remaining_pause(&self, now: Instant) -> Duration {
        self.heard_at.saturating_duration_since(now)
    }

    /// Time since the host was last heard from, not counting a pause that it has announced. Use it to compare hosts;
    /// use [`Self::verdict`] to decide whether a host is well.
    pub fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.heard_at)
    }
}

impl ClusterLoad {
    /// Number of election timeouts for which a host may be silent.
    fn tolerated_timeouts(&self) -> u32 {
        self.stretch.max(u32::try_from(1 + self.machines / MACHINES_PER_TIMEOUT).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    const MS: Duration = Duration::from_millis(1);

    /// A host that has just opened a stream, and that time.
    fn connected() -> (Liveness, Instant) {
        let now = Instant::now();
        let mut host = Liveness::new(now);
        assert!(host.is_down() && host.record_stream_opened(now));
        (host, now)
    }

    /// The verdicts at these milliseconds after `begun`, with this stretch and number of machines.
    fn at<const N: usize>(host: &Liveness, begun: Instant, load: (u32, usize), ms: [u32; N]) -> [Verdict; N] {
        ms.map(|ms| host.verdict(begun + MS * ms, MS * 150, || ClusterLoad { stretch: load.0, machines: load.1 }))
    }

    #[test]
    fn silence_makes_a_host_late_and_then_suspect_but_never_down() {
        let (mut host, now) = connected();
        assert_eq!(at(&host, now, (1, 1), [149, 150, 1_000, 1_001, 9_000_000]), [Up, Late, Late, Suspect, Suspect]);
        host.record_frame(now + MS * 2_000, Duration::ZERO, 1);
        assert_eq!(at(&host, now, (1, 1), [2_149, 2_150]), [Up, Late]);
    }

    #[test]
    fn a_host_is_down_as_soon_as_its_last_stream_ends() {
        let (mut host, now) = connected();
        host.record_frame(now, IDLE_HEARTBEAT, 4);
        assert!(!host.record_stream_opened(now) && !host.record_stream_closed());
        assert_eq!((at(&host, now, (1, 1), [0]), host.stretch()), ([Up], 4));
        assert!(host.record_stream_closed());
        assert_eq!((at(&host, now, (8, 1), [0]), host.stretch()), ([Down], 1));
        assert!(host.record_stream_opened(now + MS * 5_000));
        assert_eq!(at(&host, now, (1, 1), [5_000]), [Up]);
    }

    #[test]
    fn only_a_host_that_was_just_heard_may_be_reconnecting() {
        let (mut host, now) = connected();
        assert!(!host.may_reconnect(now) && !Liveness::new(now).may_reconnect(now));
        host.record_stream_closed();
        assert!(host.may_reconnect(now + MS * 600) && !host.may_reconnect(now + MS * 601));
    }

    #[test]
    fn a_long_election_timeout_delays_suspicion_but_not_the_loss_of_messages() {
        let (host, now) = connected();
        let at = |ms| host.verdict(now + MS * ms, MS * 1_000, || ClusterLoad { stretch: 1, machines: 1 });
        assert_eq!([at(999), at(4_000), at(4_001)], [Up, Late, Suspect]);
        assert!(host.may_miss_messages(now + MS * 1_001));
    }

    #[test]
    fn an_announced_pause_is_no_silence_up_to_a_limit() {
        let (mut host, now) = connected();
        host.record_frame(now, MS * 400, 1);
        host.record_frame(now + MS * 10, Duration::ZERO, 1);
        assert_eq!((at(&host, now, (1, 1), [549, 550]), host.remaining_pause(now + MS * 100)), ([Up, Late], MS * 300));
        host.record_frame(now, Duration::MAX, 1);
        assert_eq!(host.remaining_pause(now), PAUSE_MAX);
    }

    #[test]
    fn the_larger_of_stretch_and_machines_lengthens_the_timeout() {
        let (host, now) = connected();
        assert_eq!(at(&host, now, (3, 2_500), [449, 450]), [Up, Late]);
        assert_eq!(at(&host, now, (3, 10_000), [749, 750]), [Up, Late]);
        assert_eq!(at(&host, now, (8, 10_000), [1_199, 1_200]), [Up, Suspect], "it is never suspect before it is late");
    }
}
