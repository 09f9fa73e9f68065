//! Alarms, a subscription and a webhook. A client sets alarms, each of which emits an event with its name as the topic.
//! At the end, each acknowledged alarm has fired once, and the subscriber and the webhook's endpoint have got the same
//! events.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    rc::Rc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_client::{Client, Topics};
use telegraft_proto::beacon::{Done, Emit, Script, SetAlarm, Step, step::Action};
use telegraft_tests::tellers::Request;
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    sync::Notify,
    task::spawn_local,
};

use super::{
    clients::connect,
    hosts::{ADMIN_TOKEN, Hosts},
    operator::Operator,
    stage::Stage,
    watchers::{FIRED, Watcher},
};

const MACHINE: &str = "signals";
const ENDPOINT: &str = "127.0.2.1:80";
/// The beginning of each alarm's name.
const PREFIX: &str = "alarm/";

pub struct Signals {
    stage: Rc<Stage>,
    acknowledged: RefCell<BTreeSet<String>>,
    /// The position and the topic of each event that the subscriber has got.
    subscribed: RefCell<Vec<(String, String)>>,
    /// The same for the endpoint, which may get an event again.
    posted: RefCell<BTreeSet<(String, String)>>,
    is_over: Cell<bool>,
    /// Ends the subscription, whose machine may be lost afterward.
    is_checked: Notify,
    fired: [Rc<Watcher>; 3],
}

/// A script with one step.
pub fn script(action: Action) -> Script {
    Script { steps: vec![Step { action: Some(action), repeats: 0 }] }
}

impl Signals {
    /// Creates the machine and its webhook, and starts the client, the subscriber and the endpoint.
    pub async fn start(stage: &Rc<Stage>, hosts: &Hosts, operator: &Operator) -> Result<Rc<Self>> {
        operator.at(1, &format!("machine create {MACHINE} --module beacon.wasm")).await?;
        operator.at(1, &format!("webhook create hook http://{ENDPOINT} --machine {MACHINE} --prefix {PREFIX}")).await?;
        let (acknowledged, subscribed, posted, is_over, is_checked) = Default::default();
        let client = connect(stage, &hosts.members(), ADMIN_TOKEN)?.machine(MACHINE);
        // These requests differ only in how often they encode a default value, so their reads share a statement.
        let fired =
            [0, 1, 2].map(|times| Watcher::start(stage, &client, MACHINE, FIRED, [8_u8, 0].repeat(times).into()));
        let signals =
            Rc::new(Self { stage: stage.clone(), acknowledged, subscribed, posted, is_over, is_checked, fired });
        stage.spawn(signals.clone().subscribe(client.with_timeout(Duration::from_secs(600))));
        stage.spawn(signals.clone().set_alarms(client));
        let endpoint = signals.clone();
        let listener = TcpListener::bind(ENDPOINT).await?;
        stage.spawn(async move {
            loop {
                spawn_local(endpoint.clone().answer(listener.accept().await?.0));
            }
        });
        Ok(signals)
    }

    async fn set_alarms(self: Rc<Self>, client: Client) -> Result<()> {
        for number in (1..).take_while(|_| !self.is_over.get()) {
            let name = format!("{PREFIX}{number}");
            let in_us = self.stage.draw(|rng| rng.u64(1..2_000_000));
            let then = Some(script(Action::Emit(Emit { topic: name.clone(), ..Emit::default() })));
            let set = script(Action::SetAlarm(SetAlarm { name: name.clone(), at_us: 0, in_us, then }));
            if client.write::<Done>("beacon.v1.Beacon/Run", &set).await.is_ok() {
                self.acknowledged.borrow_mut().insert(name);
            }
            self.stage.pause(0..1_500).await;
        }
        Ok(())
    }

    async fn subscribe(self: Rc<Self>, client: Client) -> Result<()> {
        let topics = Topics { prefixes: vec![PREFIX.to_owned()], ..Topics::default() };
        let mut events = client.watch(topics, "0").await.context("no subscription begins")?;
        loop {
            let event = tokio::select! {
                biased;
                () = self.is_checked.notified() => return Ok(()),
                event = events.next() => event.context("a subscription has ended")?,
            };
            let mut subscribed = self.subscribed.borrow_mut();
            ensure!(subscribed.iter().all(|(_, topic)| *topic != event.topic), "{} has come twice", event.topic);
            subscribed.push((event.position, event.topic));
        }
    }

    /// Answers one request of the webhook. Sometimes the answer is lost.
    async fn answer(self: Rc<Self>, socket: TcpStream) -> Result<()> {
        let mut socket = BufReader::new(socket);
        let body = Request::read(&mut socket).await?.body;
        for event in serde_json::from_str::<Value>(&body)?["events"].as_array().context("no events")? {
            let text = |key: &str| event[key].as_str().unwrap_or_default().to_owned();
            self.posted.borrow_mut().insert((text("position"), text("topic")));
        }
        if !self.stage.one_in(10) {
            socket.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await?;
        }
        Ok(())
    }

    /// Sets no further alarms, and waits for the events of all.
    pub async fn finish(&self) -> Result<()> {
        self.is_over.set(true);
        let has_all = async || {
            let subscribed = self.subscribed.borrow();
            let posted = self.posted.borrow();
            let has_come = |name: &&String| subscribed.iter().any(|(_, topic)| topic == *name);
            let missing = self.acknowledged.borrow().iter().find(|name| !has_come(name)).cloned();
            ensure!(missing.is_none(), "the subscriber lacks {}", missing.unwrap_or_default());
            let subscribed: BTreeSet<_> = subscribed.iter().cloned().collect();
            let different: Vec<_> = subscribed.symmetric_difference(&posted).collect();
            ensure!(different.is_empty(), "only the subscriber or only the endpoint has {different:?}");
            Ok(())
        };
        self.stage.until("events are missing", has_all).await?;
        self.is_checked.notify_one();
        for watcher in &self.fired {
            watcher.finish(true).await?;
        }
        Ok(())
    }
}
