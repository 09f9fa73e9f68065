//! Begins and ends the fault of an episode.

mod late_retry;

use std::{cell::RefCell, rc::Rc, time::Duration};

use anyhow::Result;
use nix::sys::signal::Signal;
use telegraft_disk::Call;

use self::late_retry::LateRetries;
use super::{
    clients::Clients,
    hosts::{Hosts, disk},
    money::Money,
    stage::Stage,
    wires::Weather,
};
use crate::plan::Fault;

/// How long the clients call often after the beginning of a fault, and after its end.
const BUSY_IN_FAULT: Duration = Duration::from_secs(8);
const BUSY_AFTERWARD: Duration = Duration::from_millis(600);

/// What a fault does to the members.
#[derive(Clone, Default)]
pub struct Harm {
    /// Those that do not count toward a healthy majority.
    pub ailing: Vec<u8>,
    /// Those that reach all the others that count.
    pub untouched: Vec<u8>,
    /// Whether `status` must fail at those.
    pub is_evident: bool,
}

impl Harm {
    /// The harm of a fault that takes the first `few` of the members.
    fn of(fault: Fault, members: &[u8], few: usize) -> Self {
        let (ailing, touched, is_evident) = match fault {
            Fault::Afterward | Fault::Reset => (0, 0, false),
            Fault::Link => (0, 2, true),
            // A slow link may take longer than an election.
            Fault::Slow | Fault::Blackout => (members.len(), members.len(), false),
            Fault::Full => (few, few, false),
            _ => (few, few, true),
        };
        Self { ailing: members[..ailing].to_vec(), untouched: members[touched..].to_vec(), is_evident }
    }
}

pub struct Faults {
    stage: Rc<Stage>,
    hosts: Rc<Hosts>,
    clients: Rc<Clients>,
    money: Money,
    harm: RefCell<Harm>,
}

impl Faults {
    pub fn new(stage: &Rc<Stage>, hosts: &Rc<Hosts>, clients: &Rc<Clients>, money: &Money) -> Self {
        Self {
            stage: stage.clone(),
            hosts: hosts.clone(),
            clients: clients.clone(),
            money: money.clone(),
            harm: RefCell::default(),
        }
    }

    /// The harm of the newest fault.
    pub fn harm(&self) -> Harm {
        self.harm.borrow().clone()
    }

    /// Begins a fault, at once or at some moment of the operation. It takes the first of the members.
    pub async fn begin(&self, fault: Fault, members: &[u8]) -> Result<()> {
        self.clients.hurry(BUSY_IN_FAULT);
        if self.stage.one_in(2) {
            self.stage.pause(900..1_200).await;
        }
        self.money.rush().await;
        let hosts = &self.hosts;
        let victim = members[0];
        let minority = if self.stage.one_in(4) { 1 } else { members.len() / 2 };
        let (few, many) = members.split_at(if fault == Fault::Split { minority } else { 1 });
        self.stage.note(format_args!("FAULT: {fault:?}, for the hosts {few:?}"));
        let outward = few.iter().flat_map(|one| many.iter().map(move |other| (*one, *other)));
        let change = |weather| drop(hosts.wires.weather.send_replace(weather));
        let both_ways = outward.clone().flat_map(|(a, b)| [(a, b), (b, a)]).collect();
        self.harm.replace(Harm::of(fault, members, few.len()));
        if matches!(fault, Fault::Pause | Fault::Stall | Fault::SlowDisk) {
            hosts.delayed_until.set(Duration::MAX);
        }
        match fault {
            Fault::Afterward => {}
            Fault::Split => change(Weather { cut: both_ways, delay_ms: 2 }),
            Fault::Link => change(Weather { cut: [(victim, members[1]), (members[1], victim)].into(), delay_ms: 2 }),
            Fault::Mute => change(Weather { cut: outward.collect(), delay_ms: 2 }),
            Fault::Forget => {
                let late_retries = LateRetries::make_first_attempts(&self.clients, many[0]).await;
                let connection = self.clients.connect_plainly(victim).await;
                change(Weather { cut: outward.map(|(a, b)| (b, a)).collect(), delay_ms: 0 });
                connection.iter().for_each(|connection| self.clients.write_patiently(victim, connection));
                self.stage.pause(20..100).await;
                change(Weather { cut: both_ways, delay_ms: 0 });
                hosts.wires.reset.notify_waiters();
                self.clients.flood(many).await?;
                late_retries.check(&self.stage, &self.clients).await?;
            }
            Fault::Slow => change(Weather { delay_ms: self.stage.pick(&[10, 50, 200]), ..Weather::default() }),
            Fault::Reset => hosts.wires.reset.notify_waiters(),
            Fault::Pause => hosts.signal(victim, Signal::SIGSTOP)?,
            Fault::Stall | Fault::SlowDisk => self.hold_disk(fault, victim).await?,
            Fault::Kill | Fault::Lost => hosts.kill(victim)?,
            Fault::Power => hosts.cut_power(victim)?,
            Fault::Blackout => members.iter().try_for_each(|host| hosts.cut_power(*host))?,
            Fault::Full => {
                let full = if self.stage.one_in(2) { few } else { members };
                self.harm.replace(Harm::of(fault, members, full.len()));
                full.iter().try_for_each(|host| hosts.set_full(*host, true))?;
                // A host looks at its disk now and then.
                self.stage.pause(1_000..2_000).await;
            }
        }
        Ok(())
    }

    async fn hold_disk(&self, fault: Fault, host: u8) -> Result<()> {
        if fault == Fault::SlowDisk {
            disk(host)?.slow(Call::Sync, Duration::from_millis(self.stage.pick(&[600, 1_500])), "")?;
        } else {
            let call = self.stage.pick(&[Call::Sync, Call::Write]);
            let only = self.stage.pick(&["", "", "log/", "machine.db", "directory/"]);
            self.stage.note(format_args!("each {call:?} stalls in the paths with {only:?}"));
            disk(host)?.stall(call, only)?;
            // A host may leave its databases alone for long.
            self.harm.borrow_mut().is_evident = matches!(only, "" | "log/");
        }
        // Sometimes the host notices before the fault ends.
        self.stage.pause(0..3_000).await;
        Ok(())
    }

    /// Heals the network, frees the disks, and lets all members run.
    pub fn end(&self) -> Result<()> {
        self.stage.note("the fault ends");
        self.clients.hurry(BUSY_AFTERWARD);
        self.hosts.wires.weather.send_replace(Weather::default());
        self.hosts.resume_disks()?;
        for host in self.hosts.members() {
            self.hosts.set_full(host, false)?;
            self.hosts.signal(host, Signal::SIGCONT)?;
            self.hosts.run(host)?;
        }
        Ok(())
    }
}
