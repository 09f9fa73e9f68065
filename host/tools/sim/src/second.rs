//! The second period of faults. It begins when a world has recovered from its first one, and concentrates on one
//! subject, with faults that independent draws would rarely combine. Nothing in the first period depends on it, so a
//! seed that has shown a bug there keeps showing it.

use fastrand::Rng;
use telegraft_ports::Digest;
use telegraft_proto::internal::{Rollback, SetEvents, command::Body, rollback::Way};
use telegraft_raft::NodeId;

use crate::{
    clients::{activate, upload},
    counts::RareEvent,
    judge::Violation,
    plan::{self, Cut, DamageKind, Fault, LeaveMode, MembershipChange, PlannedFault, Target},
    scripts,
    settings::{Focus, Micros, Rates, Second, Settings},
    world::{Event, World},
};

/// Draws the faults of the second period, in the order of their times, which count from its beginning.
pub fn draw(settings: &Settings) -> Vec<PlannedFault> {
    let Some(Second { focus, lasting }) = settings.second else { return Vec::new() };
    let seed = settings.seed ^ 0x05ec_04d0_0000;
    // The period has ordinary faults, at rates of its own, and on top of them the sequences of its subject.
    let mut drawing = SecondPlanBuilder {
        rng: Rng::with_seed(seed),
        node_count: settings.ids().count() as u64,
        lasting,
        plan: Vec::new(),
    };
    let mut rate = |rate_max: u32| if drawing.rng.bool() { 0 } else { drawing.rng.u32(1..=rate_max) };
    let crashes = rate(6);
    let pauses = rate(3);
    let partitions = rate(4);
    let bad_network = rate(5);
    let slowness = rate(4);
    let ordinary_rates =
        Rates { crashes, pauses, partitions, bad_network, slowness, transfers: rate(4), ..Rates::default() };
    let rates = match focus {
        Focus::Elections => Rates { churn: rate(8), ..ordinary_rates },
        Focus::Changes => ordinary_rates,
        Focus::Repair | Focus::Upgrade => Rates { snapshots: 4 + rate(8), ..ordinary_rates },
    };
    drawing.plan = plan::draw(&Settings { seed, rates, faults_for: lasting, ..settings.clone() });
    for _ in 0..drawing.rng.u8(1..=3) {
        match focus {
            Focus::Elections => drawing.elections(),
            Focus::Changes => drawing.changes(),
            Focus::Repair => drawing.repair(),
            Focus::Upgrade => drawing.falling_behind(),
        }
    }
    if focus == Focus::Upgrade {
        let at = drawing.rng.u64(..lasting / 3);
        let is_hasty = drawing.rng.u8(..3) == 0;
        drawing.add(at, Fault::Upgrade { is_hasty });
    }
    if matches!(focus, Focus::Repair | Focus::Upgrade) && drawing.rng.bool() {
        let at = drawing.draw_time();
        let to_kept_state = drawing.rng.bool();
        let after = drawing.rng.u64(1..1_500_000);
        drawing.add(at, Fault::RollBack { to_kept_state, after });
    }
    if settings.live && drawing.rng.bool() {
        let at = drawing.rng.u64(..lasting / 3);
        drawing.add(at, Fault::WatchTables);
    }
    if focus == Focus::Elections && drawing.rng.bool() {
        drawing.deposed_leader();
    }
    let mut plan: Vec<_> =
        drawing.plan.into_iter().map(|planned| PlannedFault { is_second: true, ..planned }).collect();
    plan.sort_by_key(|planned| planned.at);
    plan
}

/// The plan while it is drawn.
struct SecondPlanBuilder {
    rng: Rng,
    node_count: u64,
    lasting: Micros,
    plan: Vec<PlannedFault>,
}

impl SecondPlanBuilder {
    fn add(&mut self, at: Micros, fault: Fault) {
        self.plan.push(PlannedFault { at: at.min(self.lasting - 1), is_second: false, fault });
    }

    /// Draws a time that leaves at least half a second until the period ends.
    fn draw_time(&mut self) -> Micros {
        self.rng.u64(..self.lasting - 500_000)
    }

    fn draw_target(&mut self) -> Target {
        if self.rng.u8(..3) == 0 { Target::Leader } else { Target::Follower(self.rng.u64(..)) }
    }

    /// An election, after which leaders are isolated before others have their entries. So the logs come to differ.
    fn elections(&mut self) {
        let at = self.draw_time();
        let elections = self.rng.u32(1..=4);
        let lasting = self.rng.u64(800_000..3_000_000);
        self.add(at, Fault::IsolateLeaders { elections, lasting });
        let cause = if self.rng.bool() {
            Fault::Transfer { to: Target::Follower(self.rng.u64(..)), lost: false }
        } else {
            Fault::Kill { target: Target::Leader, down_for: self.rng.u64(1_000..500_000) }
        };
        self.add(at + 1, cause);
    }

    /// An isolated leader appends entries, which the next leader's snapshot replaces.
    fn deposed_leader(&mut self) {
        let at = self.rng.u64(..self.lasting - 2_000_000);
        let later = self.rng.u64(550_000..1_200_000);
        self.add(at, Fault::Cut { cut: Cut::Isolate(Target::Leader), lasting: 1_500_000 });
        self.add(at + later, Fault::Snapshot { target: Target::Leader, compact_behind: 0 });
        self.add(at + later, Fault::SnapshotWhenRestored);
    }

    /// Changes of members in quick succession, while one node may apply slowly and then campaign.
    fn changes(&mut self) {
        let begin = self.draw_time();
        let node = Target::Node(self.rng.u64(1..=self.node_count));
        let mut at = begin;
        let pause_max = [3_000, 150_000][self.rng.usize(..2)];
        for _ in 0..self.rng.u8(2..=3) {
            at += self.rng.u64(1..pause_max);
            let target = self.draw_target();
            let changes = [
                MembershipChange::AddVoter,
                MembershipChange::Remove(target),
                MembershipChange::Replace(target, LeaveMode::Auto),
            ];
            let change = changes[self.rng.usize(..changes.len())];
            self.add(at, Fault::ChangeMembers(change));
        }
        if self.rng.bool() {
            self.add(
                begin.saturating_sub(200_000),
                Fault::SlowMachine { target: node, delay_max: 1_000_000, lasting: 1_500_000 },
            );
            let cause = if self.rng.bool() {
                Fault::Transfer { to: node, lost: false }
            } else {
                Fault::Cut { cut: Cut::Isolate(node), lasting: 1_500_000 }
            };
            let later = self.rng.u64(10_000..300_000);
            self.add(at + later, cause);
        }
    }

    /// A follower misses entries that the leader compacts away. It may apply slowly while the leader takes further
    /// snapshots.
    fn falling_behind(&mut self) {
        let at = self.draw_time();
        let lasting = self.rng.u64(300_000..1_000_000);
        let target = Target::Follower(self.rng.u64(..));
        let snapshot = Fault::Snapshot { target: Target::Leader, compact_behind: 0 };
        self.add(at, Fault::Cut { cut: Cut::Isolate(target), lasting });
        self.add(at + lasting - 50_000, snapshot.clone());
        if self.rng.u8(..4) == 0 {
            self.add(at + lasting, Fault::DamageSnapshots { target: Target::Leader });
        }
        if self.rng.bool() {
            self.add(at + lasting, Fault::SlowMachine { target, delay_max: 1_000_000, lasting: 1_000_000 });
            let later = self.rng.u64(100_000..600_000);
            self.add(at + lasting + later, snapshot);
        }
    }

    /// A follower falls behind, a backup is taken, and a machine's data is damaged some time after a snapshot.
    fn repair(&mut self) {
        self.falling_behind();
        let at = self.draw_time();
        let target = self.draw_target();
        self.add(at, Fault::BackUp { target });
        let at = self.draw_time();
        let target = self.draw_target();
        let later = self.rng.u64(50_000..500_000);
        let harm = [DamageKind::Missing, DamageKind::Truncated, DamageKind::Flipped][self.rng.usize(..3)];
        let while_running = self.rng.bool();
        let snapshots_too = self.rng.bool();
        self.add(at, Fault::Snapshot { target, compact_behind: 1 });
        self.add(at + later, Fault::DamageData { target, harm, while_running, snapshots_too });
    }
}

impl World {
    /// Begins the second period in a world that has recovered.
    pub(crate) fn begin_second_period(&mut self, Second { focus, lasting }: Second) -> Result<(), Violation> {
        self.trace.line(self.now, || format!("SECOND PERIOD: {focus:?}"));
        self.finished = false;
        self.healed = false;
        self.focus = Some(focus);
        self.settings.faults_for = self.now + lasting;
        self.settings.permanent_cut = false;
        self.done_since_heal.fill(0);
        for number in 1..self.clients.len() {
            let attempt = self.clients[number].attempt;
            self.schedule_after(1, Event::ClientWakes(number, attempt));
        }
        for number in 0..self.plan.len() {
            if let Some(planned) = self.plan[number].as_ref().filter(|planned| planned.is_second) {
                self.schedule_after(planned.at, Event::Inject(number));
            }
        }
        self.schedule_after(lasting, Event::Heal);
        if self.keeps_files() {
            // The first activation names no engine, so a host must not apply it again with another one.
            for node in self.judge.newest_members().all() {
                self.make_machine_durable(node)?;
            }
            self.schedule_after(1, Event::Upkeep);
        }
        Ok(())
    }

    /// Whether nodes keep the files of their snapshots and stream them, and machines can wait for another host's state.
    /// Otherwise the files travel inside the message (`machine/parcel.rs`).
    pub(crate) fn keeps_files(&self) -> bool {
        matches!(self.focus, Some(Focus::Repair | Focus::Upgrade))
    }

    /// Lets the operator activate another module, and roll it back `after` some time. With `to_kept_state`, that module
    /// has another name, so that each replica keeps the state before the activation, or gets that state in a snapshot.
    pub(crate) fn roll_back(&mut self, to_kept_state: bool, after: Micros) {
        let module = if to_kept_state { self.modules.foreign } else { self.modules.other };
        let way = if to_kept_state { Way::KeptState } else { Way::Unspecified };
        let digest = Digest::of(self.modules.store).0.to_vec().into();
        self.has_swapped_modules = true;
        let no_delay = 0;
        self.add_operator_steps(no_delay, upload(module, 64 << 10).into_iter().chain([activate(module)]).collect());
        self.add_operator_steps(
            after,
            vec![Body::Rollback(Rollback { digest, way: way.into(), ..Rollback::default() })],
        );
        self.counts.increment(if to_kept_state { RareEvent::KeptStatePutBack } else { RareEvent::RolledBack });
    }

    /// Lets the operator publish the changes of the tables of the module `beacon`.
    pub(crate) fn watch_tables(&mut self) {
        let add_tables = scripts::TABLES.map(str::to_owned).into();
        let no_delay = 0;
        self.add_operator_steps(no_delay, vec![Body::SetEvents(SetEvents { add_tables, ..SetEvents::default() })]);
    }

    /// Isolates a node that has just been elected, if a fault waits for that. The leader that this fault has isolated
    /// before is connected again.
    pub(crate) fn isolate_elected(&mut self, node: NodeId) {
        let Some(isolation) = self.isolation.as_mut().filter(|isolation| isolation.elections > 0 && !self.healed)
        else {
            return;
        };
        isolation.elections -= 1;
        isolation.until = self.now + isolation.lasting;
        let number = isolation.number;
        let until = isolation.until;
        let links = self.links_cut_by(&Cut::Isolate(Target::Node(node)));
        self.network.cut(number, links);
        self.schedule_at(until, Event::EndFault(number));
        self.record_rare_event(node, RareEvent::LeaderIsolated);
    }
}
