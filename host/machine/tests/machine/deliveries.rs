//! Calls between machines, in worlds that are drawn from seeds. Requests, replies and results are lost, repeated and
//! delayed, while leaders change, and machines are renamed, dropped and restored.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use telegraft_machine::{
    BackupLabel, FailureCode, Receiver, Shipment, ShipmentOutcome, Step, Task, answer_delivery, back_up,
    bootstrap_from_backup, delivery_command, read_backup,
};
use telegraft_ports::{Machine as _, Outcome};
use telegraft_proto::{
    internal::{Caller, Command, DeliverReply, DeliverRequest, Release, Seal, command::Body},
    teller::{CreditReply, CreditRequest, TransferRequest},
};

use crate::{
    calls::{Leader, teller},
    probe::{Rig, command, entry},
};

const NAMES: [&str; 2] = ["a", "b"];

/// What happens besides faults and revoked grants. A sender cannot follow a receiver through both a rename and a
/// restore.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Upset {
    Renames,
    RenamesAndDrops,
    ReceiversAreRestored,
    SenderIsRestored,
}

/// A receiver, and the amounts of the credits that it has applied. Each transfer has its own amount.
struct Bank {
    rig: Rig,
    epoch: u64,
    credits: Vec<i64>,
}

/// Something that may still arrive.
#[derive(Clone)]
enum Stale {
    Request(DeliverRequest),
    /// An entry of the sender.
    Entry(Body),
}

struct World {
    random: u64,
    now_us: u64,
    is_healed: bool,
    sender: Rig,
    origin: u64,
    leader: Leader,
    /// The names and the amounts of the transfers in the sender's history.
    transfers: Vec<(&'static str, i64)>,
    backup: Option<(Vec<u8>, usize)>,
    banks: BTreeMap<u64, Bank>,
    groups: BTreeMap<&'static str, u64>,
    is_granted: bool,
    stale: Vec<Stale>,
    /// Counts amounts, groups, origins and entropy.
    count: u64,
}

fn backup_of(rig: &mut Rig) -> Vec<u8> {
    let folder = tempfile::tempdir().unwrap();
    let mut bytes = Vec::new();
    rig.machine.make_visible().unwrap();
    back_up(&rig.reader, folder.path(), 0, BackupLabel::new("c", "m"), &mut bytes, &|| false).unwrap();
    bytes
}

/// Restores a backup in a new folder within `beside`.
fn restored(backup: &[u8], beside: &std::path::Path, number: u64) -> Rig {
    let folder = beside.join(number.to_string());
    std::fs::create_dir(&folder).unwrap();
    bootstrap_from_backup(&folder, &read_backup(backup, Some((&folder, 0))).unwrap(), 1, 0).unwrap();
    Rig::at(&folder)
}

fn ahead(rig: &mut Rig, command: Command) -> Outcome {
    let entry = entry(rig.next(), command);
    rig.machine.apply_ahead(&[entry]).unwrap().remove(0)
}

impl World {
    fn new(seed: u64) -> World {
        let mut sender = Rig::teller(seed.is_multiple_of(2));
        let leader = Leader::new(&mut sender, 0);
        let (transfers, backup, banks, groups, stale) = Default::default();
        let now_us = 0;
        let is_healed = false;
        let origin = 1;
        let is_granted = true;
        let mut world = World {
            random: seed,
            now_us,
            is_healed,
            sender,
            origin,
            leader,
            transfers,
            backup,
            banks,
            groups,
            is_granted,
            stale,
            count: 1,
        };
        NAMES.into_iter().for_each(|name| world.create(name, Rig::teller(seed.is_multiple_of(2)), Vec::new()));
        world
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound
    }

    fn is_lost(&mut self) -> bool {
        !self.is_healed && self.below(6) == 0
    }

    fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    fn create(&mut self, name: &'static str, rig: Rig, credits: Vec<i64>) {
        let group = self.next_number();
        self.banks.insert(group, Bank { rig, epoch: 0, credits });
        self.groups.insert(name, group);
    }

    fn apply(&mut self, body: Body) {
        let command =
            Command { origin: self.origin, entropy_low: self.next_number(), ..command(self.sender.next(), body) };
        ahead(&mut self.sender, command).unwrap();
        self.leader.observe(self.now_us);
    }

    fn transfer(&mut self) {
        let to = NAMES[self.below(2)];
        let amount = self.next_number() as i64;
        let reject = self.below(8) == 0;
        self.apply(teller(
            "Transfer",
            &TransferRequest { to: to.to_owned(), amount, reject, ..TransferRequest::default() },
        ));
        self.transfers.push((to, amount));
    }

    /// Has a receiver apply the entries of a request, of which some are lost.
    fn deliver(&mut self, request: &DeliverRequest) -> DeliverReply {
        let mut reply = DeliverReply::default();
        let mut is_answering = true;
        for delivery in &request.calls {
            let bank = if self.is_lost() { None } else { self.banks.get_mut(&request.group) };
            let Some(bank) = bank else {
                is_answering = false;
                continue;
            };
            let index = bank.rig.next();
            let outcome = ahead(&mut bank.rig, Command { time_us: 1, ..delivery_command(request, delivery) });
            if outcome.clone().is_ok_and(|reply| CreditReply::decode(reply).unwrap().index == index) {
                assert_eq!(request.epoch, bank.epoch, "a machine was called by a name that it has lost");
                bank.credits.push(CreditRequest::decode(delivery.call.clone().unwrap().payload).unwrap().amount);
            }
            is_answering = is_answering && answer_delivery(&mut reply, delivery, outcome.map_err(Into::into));
        }
        reply
    }

    fn ship(&mut self, shipment: &mut Shipment) -> ShipmentOutcome {
        self.sender.machine.make_visible().unwrap();
        assert!(self.sender.reader.fill_slots(&mut shipment.slots).unwrap());
        shipment.sender = self.origin;
        let caller = Caller { principal: "machine:s".to_owned(), ..Caller::default() };
        let receiver = match self.groups.get(&*shipment.name) {
            _ if !self.is_granted => Err((FailureCode::PermissionDenied, String::new())),
            Some(&group) => Ok(Receiver { group, epoch: self.banks[&group].epoch, caller }),
            None => Err((FailureCode::NotFound, String::new())),
        };
        match shipment.step(receiver, |group| self.banks.contains_key(&group)) {
            Step::Deliver(request) | Step::Recall(request) => {
                let reply = self.deliver(&request);
                self.stale.push(Stale::Request(request));
                ShipmentOutcome::Sent(if self.is_lost() { DeliverReply::default() } else { reply })
            }
            Step::Route(route) if self.propose(Body::SetRoute(route)) => ShipmentOutcome::Routed,
            Step::Route(_) => ShipmentOutcome::Postponed(String::new()),
            Step::Refuse(code, why) => ShipmentOutcome::Refused(code, why),
        }
    }

    /// Returns whether the entry is applied now. It may be applied later in any case.
    fn propose(&mut self, body: Body) -> bool {
        self.stale.push(Stale::Entry(body.clone()));
        (!self.is_lost()).then(|| self.apply(body)).is_some()
    }

    fn work(&mut self) {
        self.now_us += SECOND_US;
        match self.leader.sender.next_task(self.now_us) {
            Some(Task::Ship(mut shipment)) => {
                let shipped = self.ship(&mut shipment);
                self.leader.sender.finish_shipment(&shipment, shipped, self.now_us);
            }
            Some(Task::Propose(mut entries)) => {
                entries.retain(|end| !self.propose(Body::EndCalls(end.clone())));
                self.leader.sender.finish_proposal(entries, self.now_us);
            }
            Some(Task::Request(..)) => panic!("no server was called"),
            None => {}
        }
    }

    fn arrive(&mut self, stale: Stale) {
        match stale {
            Stale::Request(request) => drop(self.deliver(&request)),
            Stale::Entry(body) => self.apply(body),
        }
    }

    /// Lets the names change their machines.
    fn swap(&mut self) {
        for bank in self.banks.values_mut() {
            bank.epoch += 1;
            bank.rig.one(Body::Seal(Seal { epoch: bank.epoch })).unwrap();
        }
        let groups = NAMES.map(|name| self.groups.remove(name));
        self.groups.extend(NAMES.into_iter().rev().zip(groups).filter_map(|(name, group)| Some((name, group?))));
    }

    fn upset(&mut self, upset: Upset, folder: &std::path::Path) {
        let name = NAMES[self.below(2)];
        let number = self.next_number();
        match (upset, self.backup.take()) {
            (Upset::Renames, _) => {}
            (Upset::RenamesAndDrops | Upset::ReceiversAreRestored, _) => {
                match self.groups.remove(name).and_then(|group| self.banks.remove(&group)) {
                    Some(mut old) if upset == Upset::ReceiversAreRestored => {
                        self.create(name, restored(&backup_of(&mut old.rig), folder, number), old.credits)
                    }
                    Some(_) => {}
                    None => self.create(name, Rig::teller(false), Vec::new()),
                }
            }
            (Upset::SenderIsRestored, None) => self.backup = Some((backup_of(&mut self.sender), self.transfers.len())),
            (Upset::SenderIsRestored, Some((backup, transfers))) => {
                (self.sender, self.origin) = (restored(&backup, folder, number), number);
                self.transfers.truncate(transfers);
                self.stale.retain(|stale| matches!(stale, Stale::Request(_)));
                self.leader = Leader::new(&mut self.sender, self.now_us);
                // It gets a number that the original may have used.
                self.transfer();
                assert_ne!(self.sender.reader.call_totals().released_origin, self.origin);
                self.apply(Body::Release(Release {}));
                assert_eq!(self.sender.reader.call_totals().released_origin, self.origin);
            }
        }
    }

    fn run(&mut self, upset: Upset, folder: &std::path::Path) {
        for _ in 0..STEPS {
            match self.below(100) {
                0..25 => self.transfer(),
                25..72 => self.work(),
                72..87 if !self.stale.is_empty() => {
                    let back = self.below(self.stale.len().min(12));
                    self.arrive(self.stale[self.stale.len() - 1 - back].clone());
                }
                87..91 => self.leader = Leader::new(&mut self.sender, self.now_us),
                91..94 if matches!(upset, Upset::Renames | Upset::RenamesAndDrops) => self.swap(),
                94..97 => self.is_granted = self.below(3) > 0,
                97.. => self.upset(upset, folder),
                _ => {}
            }
        }
        self.is_healed = true;
        (0..STEPS).for_each(|_| self.work());
        assert_eq!(self.sender.reader.call_totals().pending, 0, "calls are stuck");
        std::mem::take(&mut self.stale).into_iter().for_each(|stale| self.arrive(stale));
        self.sender.machine.make_visible().unwrap();
    }

    /// Returns the codes of the results, and whether these calls may have arrived.
    fn check(&self, upset: Upset) -> BTreeSet<(u32, bool)> {
        let credits: Vec<i64> = self.banks.values().flat_map(|bank| bank.credits.clone()).collect();
        assert_eq!(credits.iter().collect::<BTreeSet<_>>().len(), credits.len(), "a call was applied twice");
        for (bank, name) in self.banks.values().flat_map(|bank| NAMES.map(|name| (bank, name))) {
            assert!(
                bank.credits.iter().filter(|amount| self.transfers.contains(&(name, **amount))).is_sorted(),
                "out of order"
            );
        }
        let mut results = self.sender.results();
        results.sort_by_key(|result| result.call);
        assert!(
            results.iter().map(|result| result.call).eq(1..=self.transfers.len() as u64),
            "each call has one result"
        );
        for (result, (_, amount)) in results.iter().zip(&self.transfers) {
            let is_right = match (result.code, result.may_have_arrived) {
                (0, _) => credits.contains(amount) || upset == Upset::RenamesAndDrops,
                (_, false) => !credits.contains(amount),
                (_, true) => upset != Upset::Renames,
            };
            assert!(is_right, "{amount}: {result:?}");
        }
        results.iter().map(|result| (result.code, result.may_have_arrived)).collect()
    }
}

const SECOND_US: u64 = 1_000_000;
const STEPS: usize = 300;

#[test]
fn calls_between_machines_are_applied_once_and_in_order_and_their_results_are_true() {
    let seeds = std::env::var("TELEGRAFT_SEEDS").map_or(12, |seeds| seeds.parse().unwrap());
    let mut seen = BTreeSet::new();
    for (seed, upset) in (0..seeds).zip(
        [Upset::Renames, Upset::RenamesAndDrops, Upset::ReceiversAreRestored, Upset::SenderIsRestored]
            .into_iter()
            .cycle(),
    ) {
        println!("seed {seed}: {upset:?}");
        let folder = tempfile::tempdir().unwrap();
        let mut world = World::new(seed);
        world.run(upset, folder.path());
        seen.append(&mut world.check(upset));
    }
    // Replies, rejections, refusals, missing machines, and outcomes that a restored sender asks for too late.
    let expected = [(0, false), (9, false), (7, false), (5, false), (5, true), (15, true)];
    assert!(seen.is_superset(&expected.into()), "{seen:?}");
}
