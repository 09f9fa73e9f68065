//! The clients, which use the real library, and the history of what they saw. Each host has one that knows only that
//! host, and one more knows all. They run for the whole world, also while their machines are replaced.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use prost::Message as _;
use telegraft_client::{Applied, Client, Code, Consistency, Error, Options};
use telegraft_linearizability::names::{Content, NAMES, Name, Op};
use telegraft_proto::{
    kv::{GetReply, GetRequest, PutReply, PutRequest},
    v1::{WriteCall, telegraft_client::TelegraftClient},
};
pub use telegraft_tests::kv::{KEY, OPERATOR, PUT, content, put};
use telegraft_tests::kv::{Record, check_names, scan};
use tokio::sync::watch;
use tonic::{Request, metadata::MetadataValue, transport::Channel};

use super::{
    hosts::{ADMIN_TOKEN, Hosts, REVOCATION_TIME, SESSION_ENTRIES, address},
    stage::Stage,
};
use crate::plan::Feature;

/// The number of the client that knows all hosts. Each other one has that of its host.
const ROAMING: u8 = 100;
/// Time limit of a write that is sent only once.
const PATIENCE: Duration = Duration::from_secs(15);

/// A token that the operator may revoke.
pub struct Guest {
    pub name: String,
    pub token: String,
    /// Whether the operator has begun to revoke it.
    pub may_be_revoked: Cell<bool>,
    /// When the revocation was acknowledged.
    pub revoked: Cell<Option<Duration>>,
}

pub struct Clients {
    stage: Rc<Stage>,
    hosts: Rc<Hosts>,
    pub record: Record<Op, Content>,
    last_value: Cell<u64>,
    pub guest: RefCell<Option<Rc<Guest>>>,
    /// The clients of each name that have the admin's token, by number.
    lasting: RefCell<BTreeMap<u8, [Client; NAMES.len()]>>,
    is_over: Cell<bool>,
    /// Until when they call often. Between faults they do not, because most of a world's time would go there.
    busy_until: watch::Sender<Duration>,
}

/// Creates a client with short time limits, so that it calls often during a fault.
pub fn connect(stage: &Stage, hosts: &[u8], token: &str) -> Result<Client> {
    let timeout = Duration::from_millis(stage.pick(&[700, 3_000]));
    let attempt_timeout = Duration::from_millis(400);
    let options = Options {
        token: Some(token.to_owned()),
        timeout,
        attempt_timeout,
        stream: stage.one_in(3),
        ..Options::default()
    };
    Ok(Client::new(hosts.iter().copied().map(address), options)?.with_expiry(SESSION_ENTRIES / 2))
}

/// Creates a client of one host that gives each call a single attempt of this length.
pub fn connect_for_attempts(stage: &Stage, host: u8, timeout: Duration) -> Result<Client> {
    let token = Some(ADMIN_TOKEN.to_owned());
    let options = Options { token, timeout, attempt_timeout: timeout, stream: stage.one_in(3), ..Options::default() };
    Ok(Client::new([address(host)], options)?.with_expiry(SESSION_ENTRIES / 2))
}

#[expect(clippy::result_large_err, reason = "it is the error of the client library")]
async fn get(client: &Client) -> Result<Content, Error> {
    match client.read::<GetReply>("kv.v1.Kv/Get", &GetRequest { key: KEY.to_owned() }).await {
        Ok(reply) => Ok(content(&reply)),
        Err(error) if error.code == Code::NotFound && error.reason == "REJECTED" => Ok(Content::default()),
        Err(error) => Err(error),
    }
}

/// The versions of a machine's keys with a prefix, read linearizably.
pub async fn versions(client: &Client, prefix: &str) -> Result<BTreeMap<String, u64>> {
    Ok(scan(client, prefix).await?.into_iter().map(|item| (item.key, item.version)).collect())
}

/// Whether a code tells a client that its call can never succeed.
pub fn is_final(code: Code) -> bool {
    matches!(
        code,
        Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented | Code::InvalidArgument | Code::DataLoss
    )
}

impl Clients {
    pub fn new(stage: &Rc<Stage>, hosts: &Rc<Hosts>) -> Rc<Self> {
        let (last_value, guest, lasting, is_over, busy_until) = Default::default();
        Rc::new(Self {
            stage: stage.clone(),
            hosts: hosts.clone(),
            record: Record::new(stage.began),
            last_value,
            guest,
            lasting,
            is_over,
            busy_until,
        })
    }

    /// Starts the client of a host, or with `None` the one that knows all.
    pub fn start(self: &Rc<Self>, host: Option<u8>) -> Result<()> {
        let (number, hosts) = host.map_or_else(|| (ROAMING, self.hosts.members()), |host| (host, vec![host]));
        let admin = connect(&self.stage, &hosts, ADMIN_TOKEN)?;
        let lasting = NAMES.map(|name| admin.machine(name));
        self.lasting.borrow_mut().insert(number, lasting.clone());
        let this = self.clone();
        let mut busy_until = self.busy_until.subscribe();
        self.stage.spawn(async move {
            while !this.is_over.get() {
                let name = this.stage.draw(|rng| rng.usize(..NAMES.len()));
                let guest = this.guest.borrow().clone();
                match guest {
                    Some(guest) if this.stage.one_in(4) => this.call_as_guest(number, &hosts, name, &guest).await?,
                    _ => drop(this.call(number, &lasting[name], name, this.stage.one_in(2), None).await?),
                }
                // Long pauses let groups become quiescent.
                let is_calm = this.stage.now() > *busy_until.borrow_and_update() || this.stage.one_in(30);
                tokio::select! {
                    biased;
                    _ = busy_until.changed() => {}
                    () = this.stage.pause(if is_calm { 1_000..5_000 } else { 0..200 }) => {}
                }
            }
            Ok(())
        });
        Ok(())
    }

    /// Has the clients call often for some time from now.
    pub fn hurry(&self, time: Duration) {
        self.busy_until.send_replace(self.stage.now() + time);
    }

    /// Has every client call a name at once, while some hosts may not know yet that it has changed.
    pub fn rush(self: &Rc<Self>, name: Name) {
        for (number, clients) in self.lasting.borrow().clone() {
            let this = self.clone();
            let writes = self.stage.one_in(2);
            self.stage.spawn(async move { this.call(number, &clients[name], name, writes, None).await.map(drop) });
        }
    }

    /// Connects to a host without the library, which would give each write an expiry of its own.
    pub async fn connect_plainly(&self, host: u8) -> Option<TelegraftClient<Channel>> {
        let endpoint = Channel::from_shared(format!("http://{}", address(host))).ok()?;
        endpoint.connect().await.ok().map(TelegraftClient::new)
    }

    /// Sends one write with a session to each name, once. The host retries it by itself for as long as it may.
    pub fn write_patiently(self: &Rc<Self>, host: u8, connection: &TelegraftClient<Channel>) {
        for (name, machine) in NAMES.into_iter().enumerate() {
            let this = self.clone();
            let mut connection = connection.clone();
            let value = self.next_value();
            let mut request = Request::new(WriteCall {
                machine: machine.to_owned(),
                method: PUT.to_owned(),
                payload: put(value).encode_to_vec().into(),
                client_id: "patient".to_owned(),
                request_id: value,
                // With an expiry of its own, the machine does not track this client, so only the host's expiry guards it.
                expires_index: u64::MAX,
                ..WriteCall::default()
            });
            request.set_timeout(PATIENCE);
            self.stage.spawn(async move {
                request
                    .metadata_mut()
                    .insert("authorization", MetadataValue::try_from(format!("Bearer {ADMIN_TOKEN}"))?);
                let call = this.record.begin(host, Op::Put(name, value));
                let reply = connection.client_request(request).await.map(tonic::Response::into_inner);
                this.stage.note(format_args!("the patient client: put {machine}: {value}, {reply:?}"));
                if let Ok(reply) = reply {
                    this.record.end(call, Some(Content { value, version: PutReply::decode(reply.payload)?.version }));
                }
                Ok(())
            });
        }
    }

    /// Writes another key of each machine through these hosts, until it has forgotten all earlier sessions or a write
    /// fails.
    pub async fn flood(&self, hosts: &[u8]) -> Result<()> {
        let client = connect(&self.stage, hosts, ADMIN_TOKEN)?;
        let request = PutRequest { key: "flood".to_owned(), ..PutRequest::default() };
        for client in NAMES.map(|name| client.machine(name)) {
            for _ in 0..=SESSION_ENTRIES {
                if client.write::<PutReply>(PUT, &request).await.is_err() {
                    break;
                }
            }
        }
        Ok(())
    }

    pub fn is_over(&self) -> bool {
        self.is_over.get()
    }

    pub fn next_value(&self) -> u64 {
        self.last_value.set(self.last_value.get() + 1);
        self.last_value.get()
    }

    /// Writes, or reads linearizably. The outer error is an answer that no fault excuses.
    async fn call(
        &self,
        number: u8,
        client: &Client,
        name: Name,
        writes: bool,
        guest: Option<&Guest>,
    ) -> Result<Result<Content, Error>> {
        let value = self.next_value();
        let op = if writes { Op::Put(name, value) } else { Op::Get(name) };
        let began = self.stage.now();
        let call = self.record.begin(number, op);
        let result = if writes {
            client.write(PUT, &put(value)).await.map(|PutReply { version }| Content { value, version })
        } else {
            get(&client.with_consistency(Consistency::Linearizable)).await
        };
        let what =
            format!("client {number}, since {began:.6?}: {} {}", if writes { "put" } else { "get" }, NAMES[name]);
        match &result {
            Ok(content) => {
                self.stage.note(format_args!("{what}: {content:?}"));
                self.record.end(call, Some(*content));
            }
            Err(error) => {
                self.stage.note(format_args!("{what}: {value}, {}, {error}", error.reason));
                if error.reason == "DISK_FULL" {
                    self.stage.occurs(Feature::RefusedForSpace);
                }
                if error.applied == Applied::No {
                    self.record.end(call, None);
                }
                match error.code {
                    Code::Unauthenticated if guest.is_some_and(|guest| guest.may_be_revoked.get()) => {}
                    code if is_final(code) => bail!("a passing condition gives a final error: {what}: {error}"),
                    _ => {}
                }
            }
        }
        Ok(result)
    }

    async fn call_as_guest(&self, number: u8, hosts: &[u8], name: Name, guest: &Guest) -> Result<()> {
        let client = connect(&self.stage, hosts, &guest.token)?.machine(NAMES[name]);
        let began = self.stage.now();
        let is_served = self.call(number, &client, name, self.stage.one_in(2), Some(guest)).await?.is_ok();
        let since = guest.revoked.get().map(|revoked| began.saturating_sub(revoked)).unwrap_or_default();
        ensure!(
            !is_served || since <= REVOCATION_TIME,
            "a revoked token still works after {since:.1?}, for client {number}"
        );
        Ok(())
    }

    /// Writes to a machine through any member until that succeeds. `otherwise` says what is wrong if it does not.
    pub async fn write(&self, name: Name, otherwise: &str) -> Result<Content> {
        let client = connect(&self.stage, &self.hosts.members(), ADMIN_TOKEN)?.machine(NAMES[name]);
        self.insist(OPERATOR, &client, name, otherwise).await
    }

    async fn insist(&self, number: u8, client: &Client, name: Name, otherwise: &str) -> Result<Content> {
        let write = async || match self.call(number, client, name, true, None).await {
            Ok(result) => result.map(Ok).with_context(|| format!("writing to {}", NAMES[name])),
            Err(inexcusable) => Ok(Err(inexcusable)),
        };
        self.stage.until(otherwise, write).await?
    }

    /// Checks the history so far.
    pub fn check(&self) -> Result<()> {
        check_names(&self.record.history())
    }

    /// Ends the calls, and checks that each member's client reads its own write from each of these machines.
    pub async fn finish(&self, machines: &[Name]) -> Result<()> {
        self.is_over.set(true);
        let members = self.hosts.members();
        let lasting = self.lasting.borrow().clone();
        for (number, clients) in lasting.iter().filter(|(number, _)| members.contains(number)) {
            for (name, client) in clients.iter().enumerate().filter(|(name, _)| machines.contains(name)) {
                let written = self.insist(*number, client, name, "a running client cannot write").await?;
                let read = self.stage.until("a running client cannot read", async || Ok(get(client).await?)).await?;
                ensure!(
                    read.version >= written.version,
                    "client {number} has written {written:?}, and then read {read:?}"
                );
            }
        }
        self.check()
    }
}
