//! The operations on names, hosts and tenants. Each begins around a fault, so its command may fail. When the fault is
//! over, the operator finds out what has happened, or completes it.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use telegraft_linearizability::{
    Call,
    names::{Content, NAMES, Name, Op},
};
use telegraft_proto::kv::{PutReply, PutRequest};
use telegraft_tests::tellers;

use super::{
    cast::Cast,
    clients::{Clients, Guest, OPERATOR, connect},
    episode::Episode,
    hosts::{ADMIN_TOKEN, Hosts, REVOCATION_TIME},
    imports::Import,
    money::Money,
    operator::{Operator, objects},
    rollouts::{Intent, Rollouts},
    stage::Stage,
    tenants::Tenants,
    wires::Weather,
};
use crate::plan::{self, Fault, Operation};

/// The backup has so many values of 64 KiB that cannot be compressed, so that it takes time to copy a machine.
const BALLAST: usize = 12;

/// What is left to do when the fault is over.
pub enum Rest {
    /// Find out whether this name has got another machine, which is the outcome of the call.
    Name(Name, Call),
    /// Resume the host with this id.
    Resume(u64),
    /// Remove or replace a host, with this command, unless its id is gone.
    Retire(u8, u64, &'static str),
    /// End a copy of a host.
    Copy(u8),
    /// Upgrade these hosts.
    Upgrade(Vec<u8>),
    /// Check the tenants.
    Tenants,
    /// See a rollout to its end.
    Rollout(Intent),
    /// Complete an import.
    Import(Import),
}

pub struct Operations {
    stage: Rc<Stage>,
    hosts: Rc<Hosts>,
    operator: Operator,
    clients: Rc<Clients>,
    money: Money,
    tenants: Rc<Tenants>,
    pub rollouts: Rollouts,
    /// The machines and the hosts' ids before the episode.
    machines: RefCell<Vec<Value>>,
    ids: RefCell<BTreeMap<u8, u64>>,
    /// The host at which the episode's command runs.
    terminal: Cell<u8>,
    /// The content of the backup, if the world has the machines that clients call by name.
    backup: Option<Content>,
}

impl Operations {
    pub async fn prepare(
        stage: &Rc<Stage>,
        hosts: &Rc<Hosts>,
        operator: &Operator,
        clients: &Rc<Clients>,
        money: &Money,
        has_names: bool,
    ) -> Result<Self> {
        let backup = if has_names { Some(Self::create_names(stage, hosts, operator, clients).await?) } else { None };
        let (machines, ids, terminal) = Default::default();
        let stage = stage.clone();
        let hosts = hosts.clone();
        let operator = operator.clone();
        let clients = clients.clone();
        let money = money.clone();
        let tenants = Tenants::new(&stage, &hosts, &operator);
        let rollouts = Rollouts::new(&stage, &operator, &tenants)?;
        let operations =
            Self { stage, hosts, operator, clients, money, tenants, rollouts, machines, ids, terminal, backup };
        operations.end(None).await?;
        operations.check_zones()?;
        Ok(operations)
    }

    /// Checks that the first machines are in as many zones as they can be.
    fn check_zones(&self) -> Result<()> {
        let ids = self.ids.borrow();
        let zones = |votes: &dyn Fn(u64) -> bool| {
            ids.iter()
                .filter(|(_, id)| votes(**id))
                .map(|(host, _)| self.hosts.zone(*host))
                .collect::<BTreeSet<_>>()
                .len()
        };
        for machine in self.machines.borrow().iter() {
            let voters: Vec<_> = objects(&machine["voters"]).filter_map(Value::as_u64).collect();
            ensure!(
                zones(&|id| voters.contains(&id)) == zones(&|_| true).min(voters.len()),
                "a machine is in too few zones: {machine}"
            );
        }
        Ok(())
    }

    /// Creates two machines and a backup, and starts the clients. Returns the content of the backup.
    async fn create_names(stage: &Stage, hosts: &Hosts, operator: &Operator, clients: &Rc<Clients>) -> Result<Content> {
        for name in [0, 1] {
            let call = clients.record.begin(OPERATOR, Op::Bind(name, Some(Content::default())));
            operator
                .at(1, &format!("machine create {} --module kv.wasm{}", NAMES[name], hosts.draw_replicas()))
                .await?;
            clients.record.end(call, Some(Content::default()));
        }
        let first = connect(stage, &hosts.members(), ADMIN_TOKEN)?.machine(NAMES[0]);
        for number in 0..BALLAST {
            let mut value = vec![0; 64 << 10];
            fastrand::Rng::with_seed(number as u64).fill(&mut value);
            let request = PutRequest { key: format!("ballast {number}"), value: value.into() };
            stage
                .until("a new machine takes no write", async || {
                    Ok(first.write::<PutReply>("kv.v1.Kv/Put", &request).await?)
                })
                .await?;
        }
        let backup = clients.write(0, "a new machine takes no write").await?;
        stage.pause(500..501).await;
        // A host refuses this while it writes a scheduled backup.
        operator.insist(&format!("backup --machine {} backup.tar", NAMES[0])).await?;
        hosts.members().into_iter().map(Some).chain([None]).try_for_each(|host| clients.start(host))?;
        Ok(backup)
    }

    async fn run(&self, line: &str) -> bool {
        self.operator.at(self.terminal.get(), line).await.is_ok()
    }

    /// One field of a machine in the list; null if there is no such machine.
    fn listed(&self, name: Name, field: &str) -> Value {
        let machines = self.machines.borrow();
        machines.iter().find(|machine| machine["name"] == NAMES[name]).map_or(Value::Null, |found| found[field].clone())
    }

    fn exists(&self, name: Name) -> bool {
        !self.listed(name, "group").is_null()
    }

    /// The names that have a machine.
    pub fn existing(&self) -> Vec<Name> {
        (0..NAMES.len()).filter(|name| self.exists(*name)).collect()
    }

    /// Draws the cast of the next episode.
    pub fn cast(&self) -> Cast {
        let votes = |host, name| {
            self.listed(name, "voters")
                .as_array()
                .is_some_and(|voters| voters.contains(&self.ids.borrow()[&host].into()))
        };
        Cast::draw(&self.stage, self.hosts.members(), votes)
    }

    /// Plays an operation with its fault. Returns what is left to do.
    pub async fn play(&self, operation: Operation, episode: &Episode<'_>) -> Result<Option<Rest>> {
        let copy = self.set_up(operation, &episode.cast).await?;
        let begun = async {
            let rest = self.begin(operation, &episode.cast).await?.or(copy);
            if episode.fault == Fault::Afterward && rest.is_none() {
                self.survive_a_loss(episode.cast.terminal).await?;
            }
            Ok(rest)
        };
        episode.during_fault(begun).await?
    }

    async fn begin(&self, operation: Operation, cast: &Cast) -> Result<Option<Rest>> {
        let name = cast.name;
        let other = cast.subject;
        let id = self.ids.borrow()[&cast.subject];
        self.terminal.set(cast.terminal);
        let replace = |name| if self.exists(name) { " --replace --yes" } else { "" };
        let (op, line) = match operation {
            Operation::CreateOrDrop | Operation::Rename if !self.exists(name) => (
                Op::Bind(name, Some(Content::default())),
                format!("machine create {} --from main{}", NAMES[name], self.hosts.draw_replicas()),
            ),
            Operation::CreateOrDrop => (Op::Bind(name, None), format!("machine drop {} --yes", NAMES[name])),
            Operation::Rename => {
                let to = (name + self.stage.draw(|rng| rng.usize(1..NAMES.len()))) % NAMES.len();
                (Op::Rename(name, to), format!("machine rename {} {}{}", NAMES[name], NAMES[to], replace(to)))
            }
            Operation::Restore => {
                (Op::Bind(name, self.backup), format!("restore backup.tar --into {}{}", NAMES[name], replace(name)))
            }
            Operation::RenameTellers => {
                self.rename_tellers().await;
                return Ok(None);
            }
            Operation::Revoke => return self.revoke().await,
            Operation::Snapshot | Operation::Shrink => {
                self.run(&format!("machine {} {}", plan::name(&operation), NAMES[name])).await;
                return Ok(None);
            }
            Operation::Drain => {
                self.run(&format!("cluster drain {id}")).await;
                return Ok(Some(Rest::Resume(id)));
            }
            Operation::Move if other > 3 => return self.move_host(other).await,
            Operation::Resize | Operation::Move => return self.resize(other, id).await,
            Operation::Replace => return self.replace(other, id).await,
            Operation::Clone => return self.hosts.kill(other).map(|()| None),
            Operation::Upgrade => return self.upgrade(other, cast),
            Operation::FirstWrites => return self.tenants.rush().map(|()| Some(Rest::Tenants)),
            Operation::Rollout => {
                self.tenants.rush()?;
                return Ok(Some(Rest::Rollout(self.rollouts.begin(cast.terminal).await)));
            }
            Operation::Import => {
                let import = Import::new(&self.stage, if self.exists(name) { NAMES[name] } else { "main" })?;
                self.run(&import.line()).await;
                return Ok(Some(Rest::Import(import)));
            }
            _ => bail!("another part plays {operation:?}"),
        };
        let call = self.clients.record.begin(OPERATOR, op);
        if !self.run(&line).await {
            return Ok(Some(Rest::Name(name, call)));
        }
        self.clients.record.end(call, Some(Content::default()));
        self.clients.rush(name);
        Ok(None)
    }

    /// Nothing needs to know whether a command that fails has taken effect.
    async fn rename_tellers(&self) {
        let exists = |name: &str| self.machines.borrow().iter().any(|machine| machine["name"] == name);
        for (from, to) in self.stage.draw(|rng| tellers::renames(exists, rng)) {
            self.money.rush().await;
            self.run(&format!("machine rename {from} {to}")).await;
        }
    }

    async fn revoke(&self) -> Result<Option<Rest>> {
        let Some(guest) = self.clients.guest.borrow().clone() else { return Ok(None) };
        guest.may_be_revoked.set(true);
        if self.run(&format!("token revoke {}", guest.name)).await {
            guest.revoked.set(Some(self.stage.now()));
            tokio::time::sleep(REVOCATION_TIME * 2).await;
        }
        self.clients.guest.take();
        Ok(None)
    }

    /// Adds a host. Removes one instead if there are five, unless it is one of the three that all lasting clients know.
    async fn resize(&self, host: u8, id: u64) -> Result<Option<Rest>> {
        if self.hosts.members().len() < 5 || host <= 3 {
            let new = self.hosts.add().await?;
            self.hosts.run(new)?;
            self.hosts.members.borrow_mut().push(new);
            self.clients.start(Some(new))?;
            return Ok(None);
        }
        self.hosts.allow_to_end(host);
        self.run(&format!("cluster remove {id}")).await;
        Ok(Some(Rest::Retire(host, id, "remove")))
    }

    /// Takes a host's disk to a computer with another address.
    async fn move_host(&self, host: u8) -> Result<Option<Rest>> {
        self.hosts.kill(host)?;
        let new = self.hosts.run_copy_of(host).await?;
        self.hosts.members.borrow_mut().iter_mut().filter(|member| **member == host).for_each(|member| *member = new);
        self.clients.start(Some(new))?;
        Ok(None)
    }

    async fn replace(&self, host: u8, id: u64) -> Result<Option<Rest>> {
        self.hosts.kill(host)?;
        self.hosts.wipe(host)?;
        self.hosts.run(host)?;
        self.stage.pause(0..1_500).await;
        let is_done = self.run(&format!("cluster replace {id}")).await && self.run("status").await;
        Ok((!is_done).then_some(Rest::Retire(host, id, "replace")))
    }

    /// Does the part of an operation that comes before any fault.
    async fn set_up(&self, operation: Operation, cast: &Cast) -> Result<Option<Rest>> {
        match operation {
            Operation::Clone => return self.start_copy(cast).await,
            Operation::FirstWrites | Operation::Rollout => {
                self.tenants.make_room().await?;
                if operation == Operation::Rollout {
                    self.rollouts.upload().await?;
                }
                // On fast links both take a few milliseconds, and a fault would seldom begin in the middle.
                let delay_ms = self.stage.pick(&[2, 5, 15]);
                self.hosts.wires.weather.send_replace(Weather { delay_ms, ..Weather::default() });
            }
            _ => {}
        }
        Ok(None)
    }

    /// Starts a copy of a host. During a fault, a copy of a host that is cut off would look like one that has moved.
    async fn start_copy(&self, cast: &Cast) -> Result<Option<Rest>> {
        let copy = self.hosts.run_copy_of(cast.subject).await?;
        self.hosts.allow_to_end(copy);
        self.stage.pause(4_000..6_000).await;
        Ok(Some(Rest::Copy(copy)))
    }

    /// Upgrades one host, and leaves the others for later.
    fn upgrade(&self, host: u8, cast: &Cast) -> Result<Option<Rest>> {
        self.hosts.engine.set(self.hosts.engine.get() + 1);
        self.hosts.kill(host)?;
        self.hosts.run_upgraded(host)?;
        Ok(Some(Rest::Upgrade(cast.victims.iter().copied().filter(|other| *other != host).collect())))
    }

    /// Checks that the machines that take writes still do when a host is lost.
    async fn survive_a_loss(&self, lost: u8) -> Result<()> {
        self.machines.replace(self.operator.machines().await?);
        let names = self.existing();
        for name in &names {
            self.clients.write(*name, "a machine takes no write").await?;
        }
        self.hosts.kill(lost)?;
        for name in names {
            self.clients.write(name, "a machine does not survive the loss of one host").await?;
        }
        Ok(())
    }

    /// Completes an operation, and waits until the cluster is healthy.
    pub async fn end(&self, rest: Option<Rest>) -> Result<()> {
        let operator = &self.operator;
        match rest {
            Some(Rest::Name(name, call)) => self.find_out(name, call).await?,
            Some(Rest::Resume(id)) => drop(operator.insist(&format!("cluster resume {id}")).await?),
            Some(Rest::Retire(host, id, command)) => self.retire(host, id, command).await?,
            Some(Rest::Copy(copy)) => {
                self.stage.pause(1_000..3_000).await;
                self.hosts.kill(copy)?;
            }
            Some(Rest::Upgrade(hosts)) => {
                for host in hosts {
                    operator.until_healthy().await?;
                    self.hosts.restart(host).await?;
                }
            }
            Some(Rest::Tenants) => {
                operator.until_healthy().await?;
                self.rollouts.check(None).await?;
            }
            Some(Rest::Rollout(intent)) => self.rollouts.end(&intent).await?,
            Some(Rest::Import(import)) => {
                import.end(&self.stage, operator, &connect(&self.stage, &self.hosts.members(), ADMIN_TOKEN)?).await?;
            }
            None => {}
        }
        self.clients.check()?;
        operator.until_healthy().await?;
        self.machines.replace(operator.machines().await?);
        self.ids.replace(self.stage.until("a host is no member", async || operator.ids().await).await?);
        if self.backup.is_some() && self.hosts.requires_access() && self.clients.guest.borrow().is_none() {
            let name = format!("guest-{}", self.stage.now().as_millis());
            let created = operator.run(&format!("token create {name} --role write")).await?;
            let token = created["token"].as_str().context("no token")?.to_owned();
            // All hosts learn of it.
            self.stage.pause(500..501).await;
            let (may_be_revoked, revoked) = Default::default();
            self.clients.guest.replace(Some(Rc::new(Guest { name, token, may_be_revoked, revoked })));
        }
        Ok(())
    }

    /// Records the outcome of a change whose command has failed. It has some seconds in a healthy cluster to take
    /// effect.
    async fn find_out(&self, name: Name, call: Call) -> Result<()> {
        self.operator.until_healthy().await?;
        self.stage.pause(10_000..10_001).await;
        let before = self.listed(name, "group");
        self.machines.replace(self.operator.machines().await?);
        let has_changed = self.listed(name, "group") != before;
        self.clients.record.end(call, has_changed.then(Content::default));
        if has_changed && self.exists(name) {
            // The command may have ended before the machine had its module.
            self.operator.insist(&format!("module activate kv.wasm --machine {}", NAMES[name])).await?;
        }
        Ok(())
    }

    /// Repeats `cluster remove` or `cluster replace` until the id is gone.
    pub async fn retire(&self, host: u8, id: u64, command: &str) -> Result<()> {
        if command == "remove" {
            self.hosts.allow_to_end(host);
            self.hosts.members.borrow_mut().retain(|member| *member != host);
        }
        let retire = async || {
            let is_listed = self.operator.listed().await?.values().any(|listed| *listed == id);
            if is_listed { self.operator.run(&format!("cluster {command} {id}")).await.map(drop) } else { Ok(()) }
        };
        self.stage.until("a host cannot be retired", retire).await?;
        if command == "remove" { self.hosts.kill(host) } else { Ok(()) }
    }
}
