//! Tests of the conclusions that `telegraft status` draws from the hosts' replies.

use super::*;

fn host(id: u64, role: Role, term: u64, applied: u64) -> HostReply {
    let machine = MachineStatus {
        machine: "main".into(),
        role: role.into(),
        leader_id: 1,
        term,
        commit_index: 10,
        applied_index: applied,
        ..MachineStatus::default()
    };
    let status = HostStatus {
        cluster: "c".into(),
        host_id: id,
        client_address: format!("127.0.0.1:74{id}0"),
        machines: vec![machine],
        ..HostStatus::default()
    };
    HostReply { address: format!("127.0.0.1:74{id}0"), answer: Ok(status) }
}

fn unreachable(address: &str) -> HostReply {
    HostReply { address: address.into(), answer: Err("connection refused".into()) }
}

fn with_digest(mut reply: HostReply, digest: &str) -> HostReply {
    reply.answer.as_mut().unwrap().machines[0].digest = digest.into();
    reply
}

#[test]
fn a_cluster_with_all_hosts_and_a_leader_is_healthy() {
    let verdict = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), host(2, Role::Follower, 3, 9)], MAIN_NAME);
    let machine = MAIN_NAME.into();
    let replicas = [1, 2].into();
    assert_eq!(verdict, Verdict { machine, leader: Some(1), commit: 10, replicas, ..Verdict::default() });
}

#[test]
fn one_unreachable_host_is_trouble_and_all_unreachable_has_its_own_exit_code() {
    let verdict = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), unreachable("b:1")], MAIN_NAME);
    assert_eq!(verdict.exit, Some(FailureKind::Refused));
    assert_eq!(verdict.troubles, ["b:1 cannot be reached (docs/operating/repair/host-stops.md): connection refused"]);
    assert_eq!(
        Verdict::from_replies(&[unreachable("a:1"), unreachable("b:1")], MAIN_NAME).exit,
        Some(FailureKind::Unreachable)
    );
}

#[test]
fn a_host_that_is_no_member_yet_is_waited_for_only_if_there_is_a_cluster() {
    let newcomer = || {
        let status = HostStatus { waiting: "this host is not a member yet".into(), ..HostStatus::default() };
        HostReply { address: "b:1".into(), answer: Ok(status) }
    };
    let joining = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), newcomer()], MAIN_NAME);
    assert_eq!((joining.troubles.len(), joining.transient_troubles), (1, 1));
    let alone = Verdict::from_replies(&[newcomer()], MAIN_NAME);
    assert_eq!((alone.troubles.len(), alone.transient_troubles), (1, 0));
}

#[tokio::test]
async fn a_host_that_closes_connections_at_once_is_said_to_have_no_room_for_clients() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            drop(listener.accept().await);
        }
    });
    let why = ask_host(address, Timeout::default()).await.0.answer.unwrap_err();
    assert!(why.contains("its client port may be full: have clients close idle ones"), "{why}");
}

#[test]
fn a_leader_of_an_older_term_is_not_the_leader() {
    let verdict = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), host(2, Role::Candidate, 4, 10)], MAIN_NAME);
    assert_eq!((verdict.leader, verdict.exit), (None, Some(FailureKind::Refused)));
    assert!(verdict.troubles[0].contains("no leader"), "{:?}", verdict.troubles);
}

#[test]
fn a_leader_that_only_the_command_cannot_reach_is_the_leader() {
    let verdict = |connected| {
        let leader = telegraft_proto::v1::PeerStatus { host_id: 1, connected, ..Default::default() };
        let follower = with_main(host(2, Role::Follower, 3, 10), |machine| machine.peers = vec![leader]);
        Verdict::from_replies(&[unreachable("a:1"), follower], MAIN_NAME)
    };
    let alive = verdict(true);
    let lost = verdict(false);
    assert_eq!(
        (alive.leader, &*alive.troubles),
        (Some(1), &["a:1 cannot be reached (docs/operating/repair/host-stops.md): connection refused".to_owned()][..])
    );
    assert!(alive.notes[0].starts_with("host 1 leads"), "{alive:?}");
    assert!(lost.leader.is_none() && lost.troubles[1].contains("no leader"), "{lost:?}");
}

#[test]
fn digests_are_compared_at_equal_indexes_only() {
    let same_index =
        [with_digest(host(1, Role::Leader, 3, 10), "aa"), with_digest(host(2, Role::Follower, 3, 10), "bb")];
    assert!(
        Verdict::from_replies(&same_index, MAIN_NAME).troubles[0].contains("differs between hosts at log index 10")
    );
    let other_index =
        [with_digest(host(1, Role::Leader, 3, 10), "aa"), with_digest(host(2, Role::Follower, 3, 9), "bb")];
    let verdict = Verdict::from_replies(&other_index, MAIN_NAME);
    assert!(verdict.exit.is_none() && verdict.notes[0].contains("(here 9, 10)"), "{verdict:?}");
    // Without digests there is nothing to report.
    let none = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), host(2, Role::Follower, 3, 9)], MAIN_NAME);
    assert_eq!((none.exit, none.notes), (None, Vec::new()));
}

fn with_main(mut reply: HostReply, change: impl FnOnce(&mut MachineStatus)) -> HostReply {
    change(&mut reply.answer.as_mut().unwrap().machines[0]);
    reply
}

#[test]
fn a_machine_that_has_halted_is_trouble_and_shows_in_its_row() {
    let halted = with_main(host(2, Role::Follower, 3, 4), |machine| machine.halted = "another engine".into());
    let verdict = Verdict::from_replies(&[host(1, Role::Leader, 3, 10)], MAIN_NAME);
    assert_eq!(host_row(&halted, &verdict, Output { json: false, color: false })[9].content(), "halted");
    let verdict = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), halted], MAIN_NAME);
    assert_eq!(verdict.troubles, [format!("host 2 has halted its machine ({HALTED_RUNBOOK}): another engine")]);
    assert_eq!(verdict.exit, Some(FailureKind::Refused));
}

#[test]
fn hosts_that_wait_for_an_upgrade_are_a_problem_only_if_no_other_serves() {
    let waits = |machine: &mut MachineStatus| {
        machine.halted = "it waits for the others".into();
        machine.changes_engine = true;
    };
    let upgraded = || with_main(host(2, Role::Follower, 3, 4), waits);
    let verdict = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), upgraded()], MAIN_NAME);
    assert_eq!((verdict.exit, &*verdict.notes), (None, &["host 2: it waits for the others".to_owned()][..]));
    let verdict = Verdict::from_replies(&[with_main(host(1, Role::Leader, 3, 10), waits), upgraded()], MAIN_NAME);
    assert!(verdict.troubles.len() == 1 && verdict.troubles[0].contains("no host serves"), "{verdict:?}");
}

#[test]
fn a_host_with_another_processor_is_not_told_to_wait_for_an_upgrade() {
    let of = |id, role, engine: String| {
        with_main(host(id, role, 3, 10), |machine| {
            machine.changes_engine = id == 2;
            machine.halted = if id == 2 { "upgrade them" } else { "" }.into();
            machine.engine = engine;
        })
    };
    let own = telegraft_machine::engine_name();
    let other = own.replace(telegraft_wasm::PROCESSOR, "riscv64");
    let notes =
        Verdict::from_replies(&[of(1, Role::Leader, own.into()), of(2, Role::Follower, other)], MAIN_NAME).notes;
    assert!(
        matches!(&notes[..], [note] if note.contains("different processors") && note.contains("riscv64")),
        "{notes:?}"
    );
}

#[test]
fn an_upgrade_that_differing_replicas_hold_up_is_not_blamed_on_the_engine() {
    let advice = |replicas: [(u64, bool); 3]| {
        let waiting = |(id, (applied, unsettled)): (u64, (u64, bool))| {
            with_main(host(id, if id == 1 { Role::Leader } else { Role::Follower }, 3, applied), |machine| {
                machine.halted = "it waits".into();
                machine.changes_engine = true;
                machine.unsettled = unsettled;
            })
        };
        let replies: Vec<HostReply> = (1..).zip(replicas).map(waiting).collect();
        Verdict::from_replies(&replies, MAIN_NAME).troubles.join("\n")
    };
    for replicas in [[(9, true), (9, true), (4, false)], [(9, true), (9, false), (4, false)]] {
        let text = advice(replicas);
        assert!(text.contains("replicas-differ.md") && !text.contains("--new-engine"), "{text}");
    }
    // The third replica has not applied the report that settled the difference.
    let text = advice([(9, false), (9, false), (7, true)]);
    assert!(text.contains("--new-engine") && !text.contains("differ,"), "{text}");
}

#[test]
fn effects_are_compared_at_equal_indexes_of_machines_that_have_not_halted() {
    let of = |id, digest: &str, applied, halted: &str| {
        with_main(host(id, Role::Follower, 3, applied), |machine| {
            machine.effect_digest = digest.into();
            machine.halted = halted.into();
        })
    };
    let troubles = |replies: &[HostReply]| Verdict::from_replies(replies, MAIN_NAME).troubles.join("\n");
    assert!(troubles(&[of(1, "aa", 9, ""), of(2, "bb", 9, "")]).contains("up to log index 9"));
    assert!(!troubles(&[of(1, "aa", 9, ""), of(2, "bb", 8, "")]).contains("differ"));
    assert!(!troubles(&[of(1, "aa", 9, ""), of(2, "bb", 9, "halted")]).contains("differ between hosts"));
}

fn with_other(mut reply: HostReply, name: &str, change: impl FnOnce(&mut MachineStatus)) -> HostReply {
    let machines = &mut reply.answer.as_mut().unwrap().machines;
    let mut other = MachineStatus { machine: name.into(), ..machines[0].clone() };
    change(&mut other);
    machines.push(other);
    reply
}

#[test]
fn the_machine_that_is_named_is_shown_and_others_in_trouble_are_mentioned() {
    let halted = |machine: &mut MachineStatus| machine.halted = "another engine".into();
    let two = |id, role| with_other(host(id, role, 3, 10), "orders", |machine| machine.commit_index = 4_000);
    let replies = [two(1, Role::Leader), with_other(host(2, Role::Follower, 3, 10), "orders", halted)];
    let main = Verdict::from_replies(&replies, MAIN_NAME);
    let expected = "other machines have problems: orders; see `telegraft status --machine orders`";
    assert_eq!((main.commit, main.exit, &*main.troubles), (10, Some(FailureKind::Refused), &[expected.to_owned()][..]));
    let orders = Verdict::from_replies(&replies, "orders");
    assert_eq!((orders.commit, orders.leader), (4_000, Some(1)));
    assert_eq!(orders.troubles, [format!("host 2 has halted its machine ({HALTED_RUNBOOK}): another engine")]);
    assert_eq!(host_row(&replies[1], &orders, Output { json: false, color: false })[9].content(), "halted");
    // Each lag is relative to the machine's own commit index.
    let lags = as_json(&replies, &main);
    let lags = [0, 1].map(|machine| lags["hosts"][0]["machines"][machine]["lag"].as_u64());
    assert_eq!(lags, [Some(0), Some(3_990)]);
    assert!(Verdict::from_replies(&replies, "bills").troubles[0].contains("no host that answers runs a machine bills"));
}

#[test]
fn other_machines_without_a_leader_are_named() {
    let main_leads = |id, role| {
        with_other(host(id, role, 3, 10), "orders", |machine| {
            machine.role = Role::Candidate.into();
            machine.leader_id = 0;
        })
    };
    let verdict = Verdict::from_replies(&[main_leads(1, Role::Leader), main_leads(2, Role::Follower)], MAIN_NAME);
    assert_eq!(verdict.notes, ["these machines have no leader, so their writes wait: orders"]);
}

#[test]
fn the_warnings_of_other_machines_are_shown_once_and_those_of_many_are_counted() {
    let warn =
        |replies, number| with_other(replies, &format!("v{number}"), |machine| machine.alarms = vec!["stuck".into()]);
    let replies = [(1, Role::Leader), (2, Role::Follower)].map(|(id, role)| (1..=8).fold(host(id, role, 3, 10), warn));
    let verdict = Verdict::from_replies(&replies, MAIN_NAME);
    let further = "further machines have warnings: v4, v5, v6 and 2 more; --json has them all";
    assert_eq!(verdict.notes, ["v1, host 1: stuck", "v2, host 1: stuck", "v3, host 1: stuck", further]);
    assert_eq!(verdict.exit, None);
}

#[test]
fn each_switch_for_tests_is_one_warning() {
    let mut replies = [host(2, Role::Follower, 3, 10), host(1, Role::Leader, 3, 10)];
    replies[0].answer.as_mut().unwrap().test_switches = vec!["A".into(), "B".into()];
    replies[1].answer.as_mut().unwrap().test_switches = vec!["A".into()];
    let verdict = Verdict::from_replies(&replies, MAIN_NAME);
    let expected = ["A is set on hosts 1, 2", "B is set on host 2"];
    assert_eq!(verdict.notes, expected.map(|set| format!("{set}; it is only for tests and development")));
    assert_eq!(verdict.exit, None);
}

#[test]
fn a_host_without_a_replica_is_told_from_one_that_starts() {
    let second = telegraft_proto::v1::PeerStatus { host_id: 2, ..Default::default() };
    let orders = with_other(host(1, Role::Leader, 3, 10), "orders", |machine| machine.peers = vec![second]);
    let replies = [orders, host(2, Role::Follower, 3, 10), host(3, Role::Follower, 3, 10)];
    let verdict = Verdict::from_replies(&replies, "orders");
    assert_eq!(verdict.troubles, [""; 0]);
    let state = |one| host_row(one, &verdict, Output { json: false, color: false })[9].content();
    assert_eq!([state(&replies[1]), state(&replies[2])], ["starting", "no replica"]);
}

#[test]
fn an_alarm_is_listed_once_and_is_not_trouble() {
    let alarmed =
        |id, role| with_main(host(id, role, 3, 10), |machine| machine.alarms = vec!["reuse has ended".into()]);
    let verdict = Verdict::from_replies(&[alarmed(1, Role::Leader), alarmed(2, Role::Follower)], MAIN_NAME);
    assert_eq!((verdict.exit, verdict.notes), (None, vec!["host 1: reuse has ended".to_owned()]));
}

#[test]
fn an_alarm_of_a_host_is_listed_for_each_and_is_not_trouble() {
    let low = |id| {
        let mut reply = host(id, Role::Follower, 3, 10);
        reply.answer.as_mut().unwrap().alarms.push("1500 MiB are free".into());
        reply
    };
    let verdict = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), low(2), low(3)], MAIN_NAME);
    assert_eq!(
        (verdict.exit, &*verdict.notes.join("; ")),
        (None, "host 2: 1500 MiB are free; host 3: 1500 MiB are free")
    );
}

#[test]
fn a_row_has_a_cell_for_each_heading() {
    let output = Output { json: false, color: false };
    let verdict = Verdict { machine: MAIN_NAME.into(), commit: 10, ..Verdict::default() };
    let no_machine = HostReply { address: "c:1".into(), answer: Ok(HostStatus::default()) };
    for one in [host(1, Role::Leader, 3, 4), unreachable("b:1"), no_machine] {
        assert_eq!(host_row(&one, &verdict, output).len(), 10);
    }
    assert_eq!(host_row(&host(1, Role::Leader, 3, 4), &verdict, output)[6].content(), "6");
    assert_eq!(host_row(&unreachable("b:1"), &verdict, output)[9].content(), "unreachable");
}

#[test]
fn every_replica_that_should_vote_must_run_and_vote() {
    let troubles = |voters: &[u64], second: HostReply| {
        let leader = with_main(host(1, Role::Leader, 3, 10), |machine| {
            machine.voters = voters.to_vec();
            machine.wanted_voters = vec![1, 2];
        });
        let verdict = Verdict::from_replies(&[leader, second], MAIN_NAME);
        assert_eq!(verdict.transient_troubles, verdict.troubles.len());
        verdict.troubles.join("; ")
    };
    assert_eq!(troubles(&[1, 2], host(2, Role::Follower, 3, 10)), "");
    assert!(troubles(&[1], host(2, Role::Learner, 3, 10)).starts_with("host 2 does not vote for main yet"));
    let compiling = with_main(host(2, Role::Follower, 3, 2), |machine| machine.cannot_lead_yet = true);
    assert!(troubles(&[1, 2], compiling).starts_with("host 2 cannot lead main yet"));
    assert!(troubles(&[1, 2, 3], host(2, Role::Follower, 3, 10)).starts_with("host 3 has yet to give up its vote"));
    let mut starting = host(2, Role::Follower, 3, 10);
    starting.answer.as_mut().unwrap().machines.clear();
    assert!(troubles(&[1, 2], starting).starts_with("host 2 has not started"));
}

#[test]
fn only_a_drained_host_without_votes_may_be_stopped() {
    use telegraft_proto::v1::{HostInfo, HostState};
    let exit = |state: HostState, votes| {
        let mut first = host(1, Role::Leader, 3, 10);
        let second =
            HostInfo { host_id: 2, client_address: "b:1".into(), state: state.into(), votes, ..HostInfo::default() };
        first.answer.as_mut().unwrap().hosts = vec![second];
        Verdict::from_replies(&[first, unreachable("b:1")], MAIN_NAME).exit
    };
    assert_eq!(exit(HostState::Draining, 0), None);
    assert_eq!([exit(HostState::Draining, 1), exit(HostState::Active, 0)], [Some(FailureKind::Refused); 2]);
}
