//! What the cluster must not disturb: a provider that charges cards, and an endpoint of webhooks that mails tickets.
//! Owns the rules for what may arrive there. A request's address tells its host.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    rc::Rc,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_proto::teller::{Header, HttpCall};
use telegraft_tests::tellers::Request;
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

use super::stage::Stage;

const ADDRESS: &str = "127.0.2.3:80";
pub const URL: &str = "http://127.0.2.3:80";
/// The name of the secret with which each machine charges. Its value is the prefix and the [`owner`].
pub const SECRET: &str = "pay";
pub const SECRET_PREFIX: &str = "key-of-";

pub struct Outside {
    stage: Rc<Stage>,
    /// The hosts that are copies, and the names of machines that are. Nothing of theirs may arrive.
    pub copied_hosts: RefCell<BTreeSet<u8>>,
    pub copied_machines: RefCell<BTreeSet<&'static str>>,
    /// Set from the loss of the cluster until the release.
    pub is_all_held: Cell<bool>,
    /// While a machine changes its owner: the old one and the new one, with whose secret its earlier calls may leave.
    pub handover: Cell<Option<(&'static str, &'static str)>>,
    /// The idempotency key of each charge.
    charges: RefCell<BTreeMap<String, String>>,
    /// The newest position of each origin, as docs/clients/webhooks.md advises, and the tickets that were mailed.
    newest: RefCell<BTreeMap<String, Vec<u64>>>,
    mailed: RefCell<BTreeSet<String>>,
    labels: Cell<u64>,
}

/// The first part of a name.
pub fn owner(name: &str) -> &str {
    name.split('/').next().unwrap_or_default()
}

impl Outside {
    pub async fn start(stage: &Rc<Stage>) -> Result<Rc<Self>> {
        let (copied_hosts, copied_machines, is_all_held, handover, charges, newest, mailed, labels) =
            Default::default();
        let stage = stage.clone();
        let outside = Rc::new(Self {
            stage,
            copied_hosts,
            copied_machines,
            is_all_held,
            handover,
            charges,
            newest,
            mailed,
            labels,
        });
        let this = outside.clone();
        let listener = TcpListener::bind(ADDRESS).await?;
        outside.stage.spawn(async move {
            loop {
                let (socket, from) = listener.accept().await?;
                let IpAddr::V4(from) = from.ip() else { continue };
                this.stage.spawn(this.clone().serve(socket, from.octets()[3]));
            }
        });
        Ok(outside)
    }

    /// A new text that begins with the name of a machine.
    pub fn label(&self, machine: &str) -> String {
        format!("{machine} #{}", self.labels.replace(self.labels.get() + 1))
    }

    /// The request that has the teller with this name charge a card.
    pub fn charge(&self, machine: &str) -> HttpCall {
        let secret = Header { name: "authorization".to_owned(), secret: SECRET.to_owned(), ..Header::default() };
        HttpCall {
            url: format!("{URL}/charge"),
            headers: vec![secret],
            body: self.label(machine).into(),
            first_pause_ms: 50,
            pause_max_ms: 500,
            ..HttpCall::default()
        }
    }

    pub fn has_mailed(&self, ticket: &str) -> bool {
        self.mailed.borrow().contains(ticket)
    }

    async fn serve(self: Rc<Self>, socket: TcpStream, host: u8) -> Result<()> {
        let mut socket = BufReader::new(socket);
        while let Ok(request) = Request::read(&mut socket).await {
            let what = format!("host {host} has sent {} {}", request.path, request.body);
            self.stage.note(&what);
            ensure!(!self.copied_hosts.borrow().contains(&host), "a copy of the cluster sends: {what}");
            ensure!(!self.is_all_held.get(), "a cluster sends before its release: {what}");
            if request.path == "/charge" {
                self.charged(&request)?
            } else {
                self.posted(&request)?
            }
            self.stage.pause(0..100).await;
            if socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.is_err() {
                break;
            }
        }
        Ok(())
    }

    fn charged(&self, request: &Request) -> Result<()> {
        let label = &request.body;
        let key = request.header("idempotency-key");
        let secret = request.header("authorization");
        let secret = secret.trim_start_matches(SECRET_PREFIX);
        let machine = label.split(' ').next().unwrap_or_default();
        ensure!(!self.copied_machines.borrow().contains(machine), "a copy of a machine sends the charge {label}");
        let is_own = secret == owner(machine) || self.handover.get() == Some((owner(machine), secret));
        ensure!(is_own, "a charge has left with another name's secret: {label}, with that of {secret}");
        let earlier = self.charges.borrow_mut().insert(label.clone(), key.to_owned());
        ensure!(earlier.as_ref().is_none_or(|earlier| earlier == key), "{label} is charged twice: {earlier:?}, {key}");
        Ok(())
    }

    fn posted(&self, request: &Request) -> Result<()> {
        let posted: Value = serde_json::from_str(&request.body)?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let machine = text(&posted["machine"]);
        ensure!(!self.copied_machines.borrow().contains(&*machine), "a copy of a machine sends its events: {machine}");
        for event in posted["events"].as_array().context("no events")? {
            let position = text(&event["position"]).split('.').map(str::parse).collect::<Result<Vec<u64>, _>>()?;
            let mut newest = self.newest.borrow_mut();
            let newest = newest.entry(text(&posted["origin"])).or_default();
            if position > *newest {
                *newest = position;
                let ticket = text(&event["topic"]);
                ensure!(self.mailed.borrow_mut().insert(ticket.clone()), "the ticket {ticket} is mailed twice");
            }
        }
        Ok(())
    }
}
