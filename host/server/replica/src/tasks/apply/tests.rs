//! Tests of a machine's task, with a machine that halts.

use telegraft_ports::{Digest, Outcome, WaitReason};
use telegraft_proto::internal::{Call, Checkpoint, DigestReport};
use telegraft_raft::{ConfState, Index, SnapshotMeta};
use telegraft_server_base::process::tasks::spawn_request_task;

use super::*;
use crate::group::inbox::{Bell, completion_channel};

/// A machine that halts at an entry, as after an activation with another engine.
struct HaltingMachine {
    applied: Index,
    /// The entry at which the machine halts, until it is restored.
    at: Option<Index>,
    /// Whether the machine reports its halt.
    says_so: bool,
    /// Whether it halts because of another engine.
    waits: bool,
    /// How often the machine lacks a module for the entry, before it has it.
    lacks: u32,
}

impl Machine for HaltingMachine {
    fn applied_index(&self) -> Index {
        self.applied
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        if self.lacks > 0 && self.at == Some(self.applied + 1) {
            self.lacks -= 1;
            if self.lacks == 0 {
                self.at = None;
            }
        }
        let before = |entry: &&Entry| self.at.is_none_or(|at| entry.index < at);
        let done: Vec<Outcome> = entries.iter().take_while(before).map(|_| Ok(Bytes::new())).collect();
        self.applied += done.len() as u64;
        Ok(done)
    }

    fn make_durable(&mut self) -> Result<Index, MachineFault> {
        Ok(self.applied)
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), MachineFault> {
        (self.applied, self.at) = (snapshot.meta.index, None);
        Ok(())
    }

    fn restored_from(&self) -> Option<SnapshotMeta> {
        None
    }

    fn halted(&self) -> Option<String> {
        self.at.filter(|at| self.says_so && self.applied + 1 == *at).map(|at| format!("another engine at {at}"))
    }

    fn waits_for(&self) -> Option<WaitReason> {
        (self.halted().is_some() && self.waits).then_some(WaitReason::State)
    }

    fn missing_module(&self) -> Option<Digest> {
        (self.at.is_some() && self.lacks > 0).then_some(Digest([7; 32]))
    }

    fn take_proposals(&mut self) -> Vec<Bytes> {
        vec![Bytes::from(self.applied.to_string())]
    }
}

fn entries(indexes: std::ops::RangeInclusive<Index>) -> MachineWork {
    let entry = |index| Entry { term: 1, index, kind: EntryKind::Normal, data: Bytes::new() };
    MachineWork::Apply(indexes.map(entry).collect())
}

/// The task's result, the batches it answered, the published state, and the machine's proposals.
type TaskResults = (Result<(), Fault>, Vec<Vec<Index>>, Arc<GroupState>, Vec<Bytes>);

/// Runs the task on this work.
fn done_with(machine: HaltingMachine, work: impl IntoIterator<Item = MachineWork>) -> TaskResults {
    let group = GroupState::new(1, machine.applied);
    let (done, done_inbox) = completion_channel(Bell::default());
    let (proposals, mut proposed) = mpsc::channel(8);
    let (to_machine, inbox) = mpsc::unbounded_channel();
    for one in work {
        to_machine.send(one).unwrap();
    }
    drop(to_machine);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let result = runtime.block_on(apply_loop(ApplyParts {
        machine: Box::new(machine),
        receiver: inbox,
        done,
        group: group.clone(),
        proposals,
        observers: Observers::default(),
        open_machines: OpenMachines::new(1),
        slot: None,
    }));
    let applied = done_inbox.iter().filter_map(|done| match done {
        Completion::Applied(entries) => Some(entries.iter().map(|entry| entry.index).collect()),
        _ => None,
    });
    let applied = applied.collect();
    (result, applied, group, std::iter::from_fn(|| proposed.try_recv().ok()).collect())
}

#[test]
fn a_machine_that_halts_answers_what_came_before_and_leaves_the_rest_until_it_is_restored() {
    let halting = || HaltingMachine { applied: 0, at: Some(4), says_so: true, waits: false, lacks: 0 };
    let snapshot = |index| {
        let conf_state = ConfState { voters: vec![1], ..ConfState::default() };
        MachineWork::Restore(Box::new(Snapshot {
            meta: SnapshotMeta { conf_state, index, term: 1 },
            data: Bytes::new(),
        }))
    };
    let (result, applied, group, proposed) = done_with(halting(), [entries(1..=6)]);
    assert!(result.is_ok(), "{result:?}");
    assert_eq!(applied, [vec![1, 2, 3]]);
    assert_eq!(group.status.halted().as_deref(), Some("another engine at 4"));
    assert_eq!((group.applied_index(), proposed), (3, vec![Bytes::from("3")]), "asked for up to where it got");

    // Entries after the halt are ignored. A snapshot lets the machine resume, whatever came between.
    let (_, applied, group, _) = done_with(halting(), [entries(1..=6), snapshot(3), entries(4..=5)]);
    assert_eq!(applied, [vec![1, 2, 3], vec![4, 5]]);
    assert_eq!((group.status.halted(), group.applied_index()), (None, 5));
    let nothing = HaltingMachine { applied: 3, ..halting() };
    assert!(done_with(nothing, [entries(4..=6)]).1.is_empty(), "no answer without an entry");
}

#[test]
fn a_machine_that_waits_for_another_engine_continues_from_another_host_s_state() {
    let group = GroupState::new(1, 0);
    let (done, done_inbox) = completion_channel(Bell::default());
    let (to_machine, inbox) = mpsc::unbounded_channel();
    let machine = Box::new(HaltingMachine { applied: 0, at: Some(4), says_so: true, waits: true, lacks: 0 });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let running = apply_loop(ApplyParts {
        machine,
        receiver: inbox,
        done,
        group: group.clone(),
        proposals: mpsc::channel(8).0,
        observers: Observers::default(),
        open_machines: OpenMachines::new(1),
        slot: None,
    });
    let reported = async |last: Index| {
        let mut all = Vec::new();
        while all.last() != Some(&last) {
            match done_inbox.try_recv() {
                Ok(Completion::Applied(entries)) => all.extend(entries.iter().map(|entry| entry.index)),
                _ => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        }
        all
    };
    let driving = async {
        to_machine.send(entries(1..=5)).unwrap();
        to_machine.send(entries(6..=6)).unwrap();
        assert_eq!(reported(3).await, [1, 2, 3]);
        let conf_state = ConfState { voters: vec![1], ..ConfState::default() };
        group.replacement.put(Snapshot { meta: SnapshotMeta { conf_state, index: 8, term: 1 }, data: Bytes::new() });
        // The core must hand out all entries of the state before the machine has it.
        assert_eq!(reported(6).await, [4, 5, 6]);
        assert_eq!((group.applied_index(), group.status.waits_for()), (3, Some(WaitReason::State)));
        to_machine.send(entries(7..=10)).unwrap();
        assert_eq!(reported(10).await, [7, 8, 9, 10]);
        assert_eq!((group.applied_index(), group.status.halted()), (10, None));
    };
    runtime.block_on(async {
        tokio::select! {
            ended = running => panic!("{ended:?}"),
            () = driving => {}
        }
    });
}

#[test]
fn a_machine_that_lacks_a_module_applies_the_rest_when_it_is_there() {
    let group = GroupState::new(1, 0);
    let (done, done_inbox) = completion_channel(Bell::default());
    let (to_machine, inbox) = mpsc::unbounded_channel();
    to_machine.send(entries(1..=6)).unwrap();
    let machine = Box::new(HaltingMachine { applied: 0, at: Some(4), says_so: false, waits: false, lacks: 3 });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let running = apply_loop(ApplyParts {
        machine,
        receiver: inbox,
        done,
        group: group.clone(),
        proposals: mpsc::channel(8).0,
        observers: Observers::default(),
        open_machines: OpenMachines::new(1),
        slot: None,
    });
    runtime.block_on(async {
        let mut applied = group.watch_applied();
        tokio::select! {
            ended = running => panic!("{ended:?}"),
            all = applied.wait_for(|index| *index == 6) => assert!(all.is_ok()),
        }
    });
    let batches = done_inbox.try_iter().filter_map(|done| match done {
        Completion::Applied(entries) => Some(entries.len()),
        _ => None,
    });
    assert_eq!(batches.collect::<Vec<_>>(), [3, 3]);
}

#[test]
fn answers_that_are_missing_without_a_reason_are_a_fault() {
    let (result, applied, ..) =
        done_with(HaltingMachine { applied: 0, at: Some(4), says_so: false, waits: false, lacks: 0 }, [entries(1..=6)]);
    assert!(matches!(result, Err(Fault::Unanswered { answered: 3, entries: 6 })), "nobody may wait forever");
    assert!(applied.is_empty());
}

#[test]
fn checkpoints_and_their_answers_are_no_work() {
    let group = GroupState::new(1, 0);
    let seen = |index, body: Option<Body>| {
        let data = Bytes::from(Command { time_us: u64::MAX, body, ..Command::default() }.encode_to_vec());
        record_entry_kind(&Entry { term: 1, index, kind: EntryKind::Normal, data }, &group);
        (group.positions.work.get(), group.positions.checkpoint.get())
    };
    let digest = Bytes::from_static(&[0xff; 32]);
    assert_eq!(seen(1, Some(Body::Call(Call::default()))), (1, 0));
    assert_eq!(seen(2, Some(Body::Checkpoint(Checkpoint { voters: u32::MAX, voter_ids: Vec::new() }))), (1, 2));
    let report = DigestReport { index: u64::MAX, host_id: u64::MAX, digest };
    assert_eq!(seen(3, Some(Body::DigestReport(report))), (1, 2), "short enough to be looked into");
    let long = Call { payload: Bytes::from_static(&[0; VERIFICATION_BYTES_MAX]), ..Call::default() };
    assert_eq!(seen(4, Some(Body::Call(long))), (4, 2));
    record_entry_kind(&Entry { term: 2, index: 5, kind: EntryKind::Normal, data: Bytes::new() }, &group);
    assert_eq!(group.positions.work.get(), 4, "a new leader's empty entry");
}

/// A machine whose only entry is long: it ends when another task has run.
struct MigratingMachine {
    applied: Index,
    has_stopped: bool,
    other_has_run: crossbeam_channel::Receiver<()>,
}

impl Machine for MigratingMachine {
    fn applied_index(&self) -> Index {
        self.applied
    }

    fn apply(&mut self, _: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        let ran = self.other_has_run.recv_timeout(Duration::from_secs(30));
        ran.map_err(|_| MachineFault::new("the migration has kept the only thread"))?;
        self.applied = 1;
        Ok(vec![Ok(Bytes::new())])
    }

    fn apply_until(&mut self, entries: &[Entry], _: Instant) -> Result<(Vec<Outcome>, bool), MachineFault> {
        if mem::replace(&mut self.has_stopped, true) {
            Ok((self.apply(entries)?, false))
        } else {
            Ok((Vec::new(), true))
        }
    }

    fn is_next_long(&self) -> bool {
        self.has_stopped && self.applied == 0
    }

    fn make_durable(&mut self) -> Result<Index, MachineFault> {
        Ok(self.applied)
    }

    fn restore(&mut self, _: &Snapshot) -> Result<(), MachineFault> {
        Err(MachineFault::new("there is no snapshot"))
    }

    fn restored_from(&self) -> Option<SnapshotMeta> {
        None
    }
}

#[tokio::test]
async fn a_long_entry_leaves_the_thread_to_other_tasks() {
    let group = GroupState::new(1, 0);
    let (has_run, other_has_run) = crossbeam_channel::bounded(1);
    let (done, _done) = completion_channel(Bell::default());
    let (proposals, _proposed) = mpsc::channel(8);
    let (to_machine, inbox) = mpsc::unbounded_channel();
    to_machine.send(entries(1..=1)).unwrap();
    drop(to_machine);
    let watched = group.clone();
    spawn_request_task(async move {
        while !watched.is_migrating() {
            tokio::task::yield_now().await;
        }
        has_run.send(())
    });
    let machine = Box::new(MigratingMachine { applied: 0, has_stopped: false, other_has_run });
    apply_loop(ApplyParts {
        machine,
        receiver: inbox,
        done,
        group: group.clone(),
        proposals,
        observers: Observers::default(),
        open_machines: OpenMachines::new(1),
        slot: None,
    })
    .await
    .unwrap();
    assert!(group.applied_index() == 1 && !group.is_migrating());
}
