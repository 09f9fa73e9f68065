//! Tests of the conclusions that `telegraft status` draws from the hosts' replies.

use telegraft_cli_base::{connect::Timeout, failure::FailureKind};
use telegraft_conditions::{
    Condition, Kind,
    kinds::{
        controllers::CONTROLLER_FAILING,
        hosts::{DISK_FULL, DISK_LOW, HOST_UNREACHABLE, WRITES_FAILING},
        placement::{NO_MAJORITY, NO_MARGIN},
        replicas::{MACHINE_HALTED, NO_LEADER},
    },
};
use telegraft_proto::v1::{self, HostInfo, HostState, HostStatus, MachineStatus, Margin, Role};

use super::{json::as_json, lines::Lines, replies::ask_host, table::host_row, *};

const HALTED_RUNBOOK: &str = "docs/operating/repair/halted-machine.md";

impl Verdict {
    fn troubles(&self) -> Vec<String> {
        Lines::of(self).troubles.into_iter().map(|line| line.text).collect()
    }

    fn notes(&self) -> Vec<String> {
        Lines::of(self).notes.into_iter().map(|line| line.text).collect()
    }
}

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
    let shown = machine::MachineView { name: MAIN_NAME.into(), leader: Some(1), commit: 10, replicas: [1, 2].into() };
    assert_eq!(verdict, Verdict { shown, has_answer: true, ..Verdict::default() });
}

#[test]
fn one_unreachable_host_is_trouble_and_all_unreachable_has_its_own_exit_code() {
    let verdict = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), unreachable("b:1")], MAIN_NAME);
    assert_eq!(verdict.exit(), Some(FailureKind::Refused));
    assert_eq!(verdict.troubles(), ["b:1 cannot be reached (docs/operating/repair/host-stops.md): connection refused"]);
    assert_eq!(
        Verdict::from_replies(&[unreachable("a:1"), unreachable("b:1")], MAIN_NAME).exit(),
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
    assert_eq!((joining.troubles().len(), joining.may_pass_soon()), (1, true));
    let alone = Verdict::from_replies(&[newcomer()], MAIN_NAME);
    assert_eq!((alone.troubles().len(), alone.may_pass_soon()), (1, false));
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
    assert_eq!((verdict.shown.leader, verdict.exit()), (None, Some(FailureKind::Refused)));
    assert!(verdict.troubles()[0].contains("no leader"), "{:?}", verdict.troubles());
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
        (alive.shown.leader, &*alive.troubles()),
        (Some(1), &["a:1 cannot be reached (docs/operating/repair/host-stops.md): connection refused".to_owned()][..])
    );
    assert!(alive.notes()[0].starts_with("host 1 leads"), "{alive:?}");
    assert!(lost.shown.leader.is_none() && lost.troubles()[1].contains("no leader"), "{lost:?}");
}

#[test]
fn digests_are_compared_at_equal_indexes_only() {
    let same_index =
        [with_digest(host(1, Role::Leader, 3, 10), "aa"), with_digest(host(2, Role::Follower, 3, 10), "bb")];
    assert!(
        Verdict::from_replies(&same_index, MAIN_NAME).troubles()[0].contains("differs between hosts at log index 10")
    );
    let other_index =
        [with_digest(host(1, Role::Leader, 3, 10), "aa"), with_digest(host(2, Role::Follower, 3, 9), "bb")];
    let verdict = Verdict::from_replies(&other_index, MAIN_NAME);
    assert!(verdict.exit().is_none() && verdict.notes()[0].contains("(here 9, 10)"), "{verdict:?}");
    // Without digests there is nothing to report.
    let none = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), host(2, Role::Follower, 3, 9)], MAIN_NAME);
    assert_eq!((none.exit(), none.notes()), (None, Vec::new()));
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
    assert_eq!(verdict.troubles(), [format!("host 2 has halted its machine ({HALTED_RUNBOOK}): another engine")]);
    assert_eq!(verdict.exit(), Some(FailureKind::Refused));
}

#[test]
fn hosts_that_wait_for_an_upgrade_are_a_problem_only_if_no_other_serves() {
    let waits = |machine: &mut MachineStatus| {
        machine.halted = "it waits for the others".into();
        machine.changes_engine = true;
    };
    let upgraded = || with_main(host(2, Role::Follower, 3, 4), waits);
    let verdict = Verdict::from_replies(&[host(1, Role::Leader, 3, 10), upgraded()], MAIN_NAME);
    assert_eq!((verdict.exit(), &*verdict.notes()), (None, &["host 2: it waits for the others".to_owned()][..]));
    let verdict = Verdict::from_replies(&[with_main(host(1, Role::Leader, 3, 10), waits), upgraded()], MAIN_NAME);
    assert!(verdict.troubles().len() == 1 && verdict.troubles()[0].contains("no host serves"), "{verdict:?}");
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
        Verdict::from_replies(&[of(1, Role::Leader, own.into()), of(2, Role::Follower, other)], MAIN_NAME).notes();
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
        Verdict::from_replies(&replies, MAIN_NAME).troubles().join("\n")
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
    let troubles = |replies: &[HostReply]| Verdict::from_replies(replies, MAIN_NAME).troubles().join("\n");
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
    assert_eq!(
        (main.shown.commit, main.exit(), &*main.troubles()),
        (10, Some(FailureKind::Refused), &[expected.to_owned()][..])
    );
    let orders = Verdict::from_replies(&replies, "orders");
    assert_eq!((orders.shown.commit, orders.shown.leader), (4_000, Some(1)));
    assert_eq!(orders.troubles(), [format!("host 2 has halted its machine ({HALTED_RUNBOOK}): another engine")]);
    assert_eq!(host_row(&replies[1], &orders, Output { json: false, color: false })[9].content(), "halted");
    // Each lag is relative to the machine's own commit index.
    let lags = as_json(&replies, &main);
    let lags = [0, 1].map(|machine| lags["hosts"][0]["machines"][machine]["lag"].as_u64());
    assert_eq!(lags, [Some(0), Some(3_990)]);
    assert!(
        Verdict::from_replies(&replies, "bills").troubles()[0].contains("no host that answers runs a machine bills")
    );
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
    assert_eq!(verdict.notes(), ["these machines have no leader, so their writes wait: orders"]);
}

#[test]
fn the_warnings_of_other_machines_are_shown_once_and_those_of_many_are_counted() {
    let warn =
        |replies, number| with_other(replies, &format!("v{number}"), |machine| machine.alarms = vec!["stuck".into()]);
    let replies = [(1, Role::Leader), (2, Role::Follower)].map(|(id, role)| (1..=8).fold(host(id, role, 3, 10), warn));
    let verdict = Verdict::from_replies(&replies, MAIN_NAME);
    let further = "further machines have warnings: v4, v5, v6 and 2 more; --json has them all";
    assert_eq!(verdict.notes(), ["v1, host 1: stuck", "v2, host 1: stuck", "v3, host 1: stuck", further]);
    assert_eq!(verdict.exit(), None);
}

#[test]
fn each_switch_for_tests_is_one_warning() {
    let mut replies = [host(2, Role::Follower, 3, 10), host(1, Role::Leader, 3, 10)];
    replies[0].answer.as_mut().unwrap().test_switches = vec!["A".into(), "B".into()];
    replies[1].answer.as_mut().unwrap().test_switches = vec!["A".into()];
    let verdict = Verdict::from_replies(&replies, MAIN_NAME);
    let expected = ["A is set on hosts 1, 2", "B is set on host 2"];
    assert_eq!(verdict.notes(), expected.map(|set| format!("{set}; it is only for tests and development")));
    assert_eq!(verdict.exit(), None);
}

#[test]
fn a_host_without_a_replica_is_told_from_one_that_starts() {
    let second = telegraft_proto::v1::PeerStatus { host_id: 2, ..Default::default() };
    let orders = with_other(host(1, Role::Leader, 3, 10), "orders", |machine| machine.peers = vec![second]);
    let replies = [orders, host(2, Role::Follower, 3, 10), host(3, Role::Follower, 3, 10)];
    let verdict = Verdict::from_replies(&replies, "orders");
    assert_eq!(verdict.troubles(), [""; 0]);
    let state = |one| host_row(one, &verdict, Output { json: false, color: false })[9].content();
    assert_eq!([state(&replies[1]), state(&replies[2])], ["starting", "no replica"]);
}

#[test]
fn an_alarm_is_listed_once_and_is_not_trouble() {
    let alarmed =
        |id, role| with_main(host(id, role, 3, 10), |machine| machine.alarms = vec!["reuse has ended".into()]);
    let verdict = Verdict::from_replies(&[alarmed(1, Role::Leader), alarmed(2, Role::Follower)], MAIN_NAME);
    assert_eq!((verdict.exit(), verdict.notes()), (None, vec!["host 1: reuse has ended".to_owned()]));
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
        (verdict.exit(), &*verdict.notes().join("; ")),
        (None, "host 2: 1500 MiB are free; host 3: 1500 MiB are free")
    );
}

#[test]
fn a_row_has_a_cell_for_each_heading() {
    let output = Output { json: false, color: false };
    let verdict = Verdict::from_replies(&[host(1, Role::Leader, 3, 4)], MAIN_NAME);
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
        assert_eq!(verdict.may_pass_soon(), verdict.exit().is_some());
        verdict.troubles().join("; ")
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
    let exit = |state: HostState, votes| {
        let mut first = host(1, Role::Leader, 3, 10);
        let second =
            HostInfo { host_id: 2, client_address: "b:1".into(), state: state.into(), votes, ..HostInfo::default() };
        first.answer.as_mut().unwrap().hosts = vec![second];
        Verdict::from_replies(&[first, unreachable("b:1")], MAIN_NAME).exit()
    };
    assert_eq!(exit(HostState::Draining, 0), None);
    assert_eq!([exit(HostState::Draining, 1), exit(HostState::Active, 0)], [Some(FailureKind::Refused); 2]);
}

/// Adds a condition to the list of a host, which thereby is one of this release. It holds since the second `since`.
fn reporting(mut reply: HostReply, condition: &Condition, machine: &str, since: u64) -> HostReply {
    let status = reply.answer.as_mut().unwrap();
    let wire =
        v1::Condition { machine: machine.into(), since_us: since * 1_000_000, ..condition.to_wire(status.host_id) };
    status.conditions.get_or_insert_default().conditions.push(wire);
    reply
}

/// The lines below the table.
fn rows(replies: &[HostReply]) -> Vec<String> {
    Lines::of(&Verdict::from_replies(replies, MAIN_NAME)).rows()
}

#[test]
fn the_severity_decides_the_exit_code_also_on_a_host_without_machines() {
    let exit = |kind: &'static Kind| {
        let mut empty = reporting(host(2, Role::Follower, 3, 10), &Condition::new(kind, Subject::Host, "low"), "", 1);
        empty.answer.as_mut().unwrap().machines.clear();
        Verdict::from_replies(&[host(1, Role::Leader, 3, 10), empty], MAIN_NAME).exit()
    };
    assert_eq!([exit(&DISK_LOW), exit(&DISK_FULL)], [None, Some(FailureKind::Refused)]);
}

#[test]
fn a_kind_and_a_severity_of_a_newer_release_fail_the_command() {
    let mut newer = host(1, Role::Leader, 3, 10);
    let unknown = v1::Condition { kind: "new".into(), severity: 9, message: "bad".into(), ..Default::default() };
    newer.answer.as_mut().unwrap().conditions.get_or_insert_default().conditions.push(unknown);
    assert_eq!(Verdict::from_replies(&[newer], MAIN_NAME).troubles(), ["host 1: bad"]);
}

#[test]
fn the_texts_of_a_host_that_lists_its_conditions_are_not_repeated() {
    let full = Condition::new(&DISK_FULL, Subject::Host, "full");
    let reply =
        with_main(reporting(host(1, Role::Leader, 3, 10), &full, "", 1), |main| main.troubles = vec!["full".into()]);
    let replies = [reply];
    let verdict = Verdict::from_replies(&replies, MAIN_NAME);
    assert_eq!(verdict.troubles(), ["host 1: full"]);
    assert_eq!(host_row(&replies[0], &verdict, Output { json: false, color: false })[9].content(), "see below");
}

#[test]
fn a_trouble_that_an_older_host_repeats_in_each_machine_is_one_condition() {
    let stalled = with_main(host(1, Role::Leader, 3, 10), |main| main.troubles = vec!["stalled".into()]);
    let replies = [with_other(stalled, "orders", |_| {})];
    assert_eq!(rows(&replies), ["! host 1: stalled"]);
    let document = as_json(&replies, &Verdict::from_replies(&replies, MAIN_NAME));
    assert_eq!(document["conditions"][0]["kind"], "unclassified_problem");
}

#[test]
fn a_machine_for_whose_conditions_the_list_had_no_room_is_judged_by_its_texts() {
    let low = reporting(host(1, Role::Leader, 3, 10), &Condition::new(&DISK_LOW, Subject::Host, "low"), "", 1);
    let replies = [with_other(low, "orders", |orders| {
        orders.halted = "it trapped".into();
        orders.conditions_omitted = true;
    })];
    let verdict = Verdict::from_replies(&replies, "orders");
    assert_eq!(verdict.troubles(), [format!("host 1 has halted its machine ({HALTED_RUNBOOK}): it trapped")]);
}

#[test]
fn a_condition_that_several_hosts_report_is_shown_once_since_its_earliest_onset() {
    let both = |condition: &Condition, machine| {
        rows(&[
            reporting(host(2, Role::Follower, 3, 10), condition, machine, 60),
            reporting(host(1, Role::Leader, 3, 10), condition, machine, 120),
        ])
    };
    let tight = Condition::new(&NO_MARGIN, Subject::Cluster, "tight; see docs/operating/hosts.md");
    assert_eq!(both(&tight, ""), ["! hosts 1, 2: tight; see docs/operating/hosts.md", "  Since 1970-01-01T00:01:00Z."]);
    // Two disks, or two replicas, are two conditions.
    assert_eq!(both(&Condition::new(&DISK_FULL, Subject::Host, "full"), "").len(), 4);
    assert_eq!(both(&Condition::new(&MACHINE_HALTED, Subject::Machine(MAIN_NAME.into()), "trap"), MAIN_NAME).len(), 4);
}

#[test]
fn the_action_is_shown_unless_the_message_has_advice() {
    let details = |message| {
        let failing = Condition::new(&WRITES_FAILING, Subject::Host, message);
        rows(&[reporting(host(1, Role::Leader, 3, 10), &failing, "", 0)]).split_off(1)
    };
    let Kind { action, runbook, .. } = WRITES_FAILING;
    assert_eq!(details("they fail"), [format!("  {action} See {runbook}")]);
    assert_eq!(details("they fail: run `telegraft top`"), [format!("  See {runbook}")]);
    assert_eq!(details("they fail; see docs/operating/overload.md"), [""; 0]);
}

#[test]
fn what_the_command_finds_too_has_one_line_with_the_onset_of_the_hosts() {
    let down = Condition::new(&HOST_UNREACHABLE, Subject::Peer(2), "host 2 is not connected");
    let leaderless = Condition::new(&NO_LEADER, Subject::Machine(MAIN_NAME.into()), "no leader is known");
    let mut first = reporting(reporting(host(1, Role::Candidate, 3, 10), &down, "", 60), &leaderless, MAIN_NAME, 120);
    let second =
        HostInfo { host_id: 2, client_address: "b:1".into(), state: HostState::Active.into(), ..HostInfo::default() };
    first.answer.as_mut().unwrap().hosts = vec![second];
    let rows = rows(&[first, unreachable("b:1")]);
    assert!(rows[0].starts_with("! b:1 cannot be reached") && rows[2].starts_with("! there is no leader"), "{rows:?}");
    assert_eq!([&*rows[1], &*rows[3]], ["  Since 1970-01-01T00:01:00Z.", "  Since 1970-01-01T00:02:00Z."]);
    assert_eq!(rows.len(), 4);
}

#[test]
fn a_job_that_fails_for_many_machines_gets_a_few_lines() {
    let fail = |reply, number: u64| {
        let failing = Condition::new(&CONTROLLER_FAILING, Subject::Machine(format!("m{number}")), format!("{number}"));
        reporting(reply, &failing, "", 1)
    };
    let mut reply = (0..100).fold(host(1, Role::Leader, 3, 10), fail);
    reply.answer.as_mut().unwrap().conditions.as_mut().unwrap().omitted.insert("controller_failing".into(), 400);
    let notes = Verdict::from_replies(&[reply], MAIN_NAME).notes();
    assert_eq!(notes[10..], ["there are 490 more conditions of the kind controller_failing; see --json"]);
}

#[test]
fn a_line_feed_in_a_message_cannot_begin_another_condition() {
    let forged = Condition::new(&DISK_LOW, Subject::Host, "low\n! all is lost");
    assert_eq!(
        rows(&[reporting(host(1, Role::Leader, 3, 10), &forged, "", 1)])[0],
        "note: host 1: low\n  ! all is lost"
    );
}

#[test]
fn the_least_margin_of_any_host_is_shown() {
    let line = |margins: &[Margin]| {
        let status = |margin: &Margin| HostStatus { margin: Some(margin.clone()), ..HostStatus::default() };
        let statuses: Vec<HostStatus> = margins.iter().map(status).collect();
        margin::describe(&margin::least(&Vec::from_iter(&statuses)).unwrap())
    };
    let of = |hosts, zones, name: &str| Margin {
        hosts,
        zones,
        weakest_machines: vec![name.into()],
        weakest_count: 1,
        machines_without_majority: 0,
    };
    assert_eq!(line(&[of(2, None, "a")]), "margin: the cluster can lose 2 hosts (least: a)");
    assert_eq!(
        line(&[of(2, Some(0), "a"), of(1, Some(1), "b")]),
        "margin: the cluster can lose 1 host or 0 zones (least: b)"
    );
    let lost = Margin { weakest_count: 3, machines_without_majority: 3, ..of(0, None, "c") };
    assert_eq!(line(&[of(0, None, "a"), lost]), "margin: none (without a majority: c and 2 more)");
}

#[test]
fn a_host_that_is_cut_off_does_not_decide_the_margin_or_call_for_a_recovery() {
    let reply = |id: u64| {
        let mut reply = host(id, if id == 1 { Role::Leader } else { Role::Follower }, 3, 10);
        let status = reply.answer.as_mut().unwrap();
        let info = |other| HostInfo {
            host_id: other,
            client_address: format!("127.0.0.1:74{other}0"),
            state: HostState::Active.into(),
            connected: (other == 3) == (id == 3),
            ..HostInfo::default()
        };
        status.hosts = (1..=3).map(info).collect();
        status.margin = Some(Margin { machines_without_majority: u32::from(id == 3), ..Margin::default() });
        let kind = if id == 3 { &NO_MAJORITY } else { &NO_MARGIN };
        let condition = Condition::new(kind, telegraft_conditions::Subject::Cluster, kind.name).to_wire(id);
        status.conditions = Some(v1::ConditionList { conditions: vec![condition], ..Default::default() });
        reply
    };
    let verdict = Verdict::from_replies(&[reply(1), reply(2), reply(3)], MAIN_NAME);
    assert_eq!(verdict.margin.as_ref().unwrap().machines_without_majority, 0);
    let troubles = verdict.troubles().join("\n");
    assert!(troubles.contains("does not reach") && !troubles.contains("no_majority"), "{troubles}");
}

#[test]
fn a_machine_that_no_member_shows_is_unknown_even_if_the_caller_sees_no_other() {
    let mut reply = host(1, Role::Leader, 3, 10);
    reply.answer.as_mut().unwrap().machines.clear();
    assert_eq!(Verdict::from_replies(&[reply], "orders").exit(), Some(FailureKind::Refused));
}
