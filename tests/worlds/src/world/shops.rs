//! The *shops*: machines that pay each other and charge cards, and a *venue* that sells tickets. Their checks allow for
//! lost writes, so these are the machines that the operator restores. Owns their clients, and the total of their money.

use std::{cell::Cell, rc::Rc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_client::{Client, Consistency};
use telegraft_proto::{
    beacon::{self, Emit, step::Action},
    teller::{DepositRequest, Done, Totals, TotalsRequest, TransferRequest},
};
use tokio::{sync::watch, time::timeout};

use super::{
    clients::connect,
    hosts::{ADMIN_TOKEN, Hosts},
    operator::{Operator, objects},
    outside::{Outside, URL},
    signals::script,
    stage::Stage,
};

pub const SHOPS: [&str; 3] = ["shop/a", "shop/b", "shop/c"];
pub const VENUE: &str = "venue/7";
/// The method that makes a teller charge a card.
pub const CHARGE: &str = "teller.v1.Teller/Request";
/// The beginning of the topic of each ticket.
const TICKET: &str = "ticket/";

/// The longest pause of each shop's client, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// They do not write.
    Closed = 0,
    /// Calls are on their way at any moment.
    Rush = 4,
    Busy = 100,
    Calm = 4_000,
}

/// What a check of the books accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// Each transfer has happened whole, or not at all.
    Exact,
    /// Those whose senders were told that they may have arrived may be missing.
    SomeInDoubt,
    /// Any total, because the operator knows of a loss.
    Anything,
}

pub struct Shops {
    stage: Rc<Stage>,
    hosts: Rc<Hosts>,
    operator: Operator,
    outside: Rc<Outside>,
    pace: watch::Sender<Pace>,
    /// Number of writes that are on their way.
    writing: Cell<usize>,
    /// The sums of the balances and of the amounts in doubt, at the last check.
    known: Cell<(i64, i64)>,
}

/// The totals of a teller.
pub async fn totals(client: &Client) -> Result<Totals> {
    Ok(client.with_consistency(Consistency::Linearizable).read("teller.v1.Teller/GetTotals", &TotalsRequest {}).await?)
}

impl Shops {
    /// Creates the machines with all that they need, and starts their clients.
    pub async fn start(
        stage: &Rc<Stage>,
        hosts: &Rc<Hosts>,
        operator: &Operator,
        outside: &Rc<Outside>,
    ) -> Result<Rc<Self>> {
        let stage = stage.clone();
        let hosts = hosts.clone();
        let operator = operator.clone();
        let outside = outside.clone();
        let pace = watch::Sender::new(Pace::Calm);
        let (writing, known) = Default::default();
        let shops = Rc::new(Self { stage, hosts, operator, outside, pace, writing, known });
        shops.operator.let_charge("shop").await?;
        shops.operator.at(1, "grant set --from-machine shop/* --role write --machine shop/*").await?;
        shops.create_webhook().await?;
        shops.create_missing().await?;
        for shop in SHOPS {
            shops.stage.spawn(shops.clone().write(shop));
        }
        Ok(shops)
    }

    pub async fn create_missing(&self) -> Result<()> {
        let listed = self.operator.groups().await?;
        let all = SHOPS.map(|shop| (shop, "teller.wasm")).into_iter().chain([(VENUE, "beacon.wasm")]);
        for (name, module) in all.filter(|(name, _)| !listed.contains_key(*name)) {
            self.operator.run(&format!("machine create {name} --module {module}")).await?;
        }
        Ok(())
    }

    pub async fn create_webhook(&self) -> Result<()> {
        self.operator
            .run(&format!("webhook create mail {URL}/mail --machine venue/* --prefix {TICKET}"))
            .await
            .map(drop)
    }

    /// A client of a machine of the cluster.
    pub fn client(&self, name: &str) -> Result<Client> {
        Ok(connect(&self.stage, &self.hosts.members(), ADMIN_TOKEN)?.machine(name))
    }

    pub fn set_pace(&self, pace: Pace) {
        self.pace.send_replace(pace);
    }

    /// Does some work while calls are on their way, and goes on at the pace `then`.
    pub async fn in_a_rush<T>(&self, work: impl Future<Output = T>, then: Pace) -> T {
        self.set_pace(Pace::Rush);
        self.stage.pause(5..20).await;
        let slowing = async {
            self.stage.pause(150..151).await;
            self.set_pace(Pace::Busy);
            std::future::pending().await
        };
        let done = tokio::select! { biased; done = work => done, never = slowing => never };
        self.set_pace(then);
        done
    }

    async fn write(self: Rc<Self>, shop: &'static str) -> Result<()> {
        let client = self.client(shop)?;
        let mut pace = self.pace.subscribe();
        loop {
            let pause_max = *pace.wait_for(|pace| *pace != Pace::Closed).await? as u64;
            self.writing.set(self.writing.get() + 1);
            let result = if self.stage.one_in(6) {
                // A client that repeats a write which a restore has undone does charge twice.
                client.without_retries().write::<Done>(CHARGE, &self.outside.charge(shop)).await
            } else {
                let others: Vec<&str> = SHOPS.into_iter().filter(|other| *other != shop).collect();
                let to = self.stage.pick(&others).to_owned();
                let amount = self.stage.draw(|rng| rng.i64(1..1_000_000));
                let transfer =
                    TransferRequest { to, amount, reject: self.stage.one_in(8), ..TransferRequest::default() };
                client.write("teller.v1.Teller/Transfer", &transfer).await
            };
            self.writing.set(self.writing.get() - 1);
            self.stage.note(format_args!("a write to {shop}: {:?}", result.map_err(|error| error.to_string())));
            let _ = timeout(Duration::from_millis(self.stage.draw(|rng| rng.u64(..pause_max))), pace.changed()).await;
        }
    }

    /// Has a machine with the venue's module sell a ticket. Returns that.
    pub async fn sell(&self, client: &Client) -> Result<String> {
        let sell = async || {
            let topic = format!("{TICKET}{}", self.outside.label("").trim_start_matches([' ', '#']));
            let emit = script(Action::Emit(Emit { topic: topic.clone(), ..Emit::default() }));
            client.write::<beacon::Done>("beacon.v1.Beacon/Run", &emit).await?;
            Ok(topic)
        };
        self.stage.until("no ticket can be sold", sell).await
    }

    /// Has a machine sell a ticket, and waits for its mail.
    pub async fn sell_and_mail(&self, machine: &str) -> Result<()> {
        let ticket = self.sell(&self.client(machine)?).await?;
        let is_mailed = async || self.outside.has_mailed(&ticket).then_some(()).with_context(|| ticket.clone());
        self.stage.until("a ticket is not mailed", is_mailed).await
    }

    /// Stops the clients, and waits until all calls of these shops have ended. Returns their totals.
    pub async fn settle(&self, shops: &[&str]) -> Result<Vec<Totals>> {
        self.set_pace(Pace::Closed);
        let clients = shops.iter().map(|shop| self.client(shop)).collect::<Result<Vec<_>>>()?;
        let all = async || {
            let mut all = Vec::new();
            for (shop, client) in shops.iter().zip(&clients) {
                let totals = totals(client).await?;
                ensure!(totals.awaited == 0, "{shop} has {totals:?}");
                all.push(totals);
            }
            Ok(all)
        };
        let settled = async || {
            ensure!(self.writing.get() == 0, "a client still writes");
            let before = all().await?;
            ensure!(all().await? == before, "the shops still change");
            Ok(before)
        };
        let settled = self.stage.until("the shops' calls do not end", settled).await?;
        ensure!(settled.iter().all(|one| one.repeated_results == 0), "a shop has got a result twice: {settled:?}");
        Ok(settled)
    }

    /// Stops the clients, and compares the money with that at the last check.
    pub async fn check(&self, expected: Expected) -> Result<()> {
        let all = self.settle(&SHOPS).await?;
        let now = (all.iter().map(|one| one.balance).sum(), all.iter().map(|one| one.in_doubt).sum());
        let before = self.known.replace(now);
        let change = now.0 - before.0;
        let doubt = now.1 - before.1;
        let is_right = match expected {
            Expected::Exact => change == 0 && doubt == 0,
            Expected::SomeInDoubt => (-doubt..=0).contains(&change),
            Expected::Anything => true,
        };
        ensure!(is_right, "the shops' money has changed by {change:+}, with {doubt} in doubt: {all:?}");
        Ok(())
    }

    /// Waits until the scheduled backups in a folder have all machines, and all that the shops and the venue have done
    /// so far.
    pub async fn until_archived(&self, folder: &str) -> Result<()> {
        let mut due = Vec::new();
        for shop in SHOPS {
            let client = self.client(shop)?;
            let write =
                async || Ok(client.write::<Done>("teller.v1.Teller/Deposit", &DepositRequest::default()).await?);
            due.push((shop, self.stage.until("a shop takes no write", write).await?.index));
        }
        let groups = self.operator.groups().await?;
        let is_archived = async || {
            let listed = self.operator.run(&format!("backup list {folder}")).await?;
            for (name, group) in &groups {
                let index = due.iter().find(|(shop, _)| shop == name).map_or(0, |(_, index)| *index);
                let is_it = |one: &&Value| {
                    one["name"] == **name && one["origin"].as_str().is_some_and(|it| it.ends_with(&format!(".{group}")))
                };
                let mut ranges =
                    objects(&listed["clusters"][0]["machines"]).filter(is_it).flat_map(|one| objects(&one["ranges"]));
                ensure!(
                    ranges.any(|range| range["to"]["index"].as_u64() >= Some(index)),
                    "{name} lacks {index}: {listed}"
                );
            }
            Ok(())
        };
        self.stage.until("machines are not archived", is_archived).await
    }
}
