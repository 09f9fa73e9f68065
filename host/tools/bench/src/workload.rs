//! What the clients call: one of the example modules, or etcd. Owns the data that a load needs, and its set-up.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use futures::{StreamExt as _, future::try_join_all, stream};
use prost::Message;
use rand::distr::{Alphanumeric, SampleString as _};
use telegraft_cli_base::failure::Failure;
use telegraft_proto::{
    chat::{
        CreateChatReply, CreateChatRequest, CreateUserReply, CreateUserRequest, GetMessagesRequest, JoinChatRequest,
        SendMessageReply, SendMessageRequest,
    },
    kv::{DeleteRequest, GetRequest, PutRequest},
    teller::DepositRequest,
};

use crate::{
    bank::{Bank, Receipts},
    etcd,
    link::{Call, Level, Link},
    progress::progress,
};

/// The writes of the three modules, by which they are recognized.
pub const SEND_MESSAGE: &str = "/chat.v1.Chat/SendMessage";
pub const PUT: &str = "/kv.v1.Kv/Put";
pub const DEPOSIT: &str = "/teller.v1.Teller/Deposit";
/// The read of the teller.
pub const GET_TOTALS: &str = "/teller.v1.Teller/GetTotals";
/// How the names of many machines begin.
pub const MACHINES_PREFIX: &str = "bench/";
const CREATE_USER: &str = "/chat.v1.Chat/CreateUser";
/// Random letters and digits, of which each write sends a part. The log compresses its tables, so a content that
/// repeats would cost too few bytes.
static TEXT: LazyLock<String> = LazyLock::new(|| Alphanumeric.sample_string(&mut rand::rng(), 1 << 20));
/// Maximum number of concurrent calls during the set-up.
const SET_UP_CONCURRENCY: usize = 768;
/// Deadline of a call of the set-up.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of messages that one GetMessages returns.
const READ_LIMIT: u32 = 20;

/// Of the poll module (examples/poll/proto/poll.proto).
#[derive(Message)]
struct CreatePollRequest {
    #[prost(string, tag = "1")]
    question: String,
    #[prost(string, repeated, tag = "2")]
    options: Vec<String>,
}

/// The service under load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    Chat,
    Kv,
    Poll,
    Bank(Bank),
    Teller,
    Etcd,
    /// Writes of the key-value module that change nothing, and health checks as reads.
    Floor,
    /// The least that a module's read can do: that of the echo module. It has no writes.
    Echo,
    /// So many machines with the chat module, in which users are created.
    Machines(usize),
    /// So many machines with the key-value module.
    Stores(usize),
}

/// The data that exists before a load begins.
#[derive(Clone, Copy, Debug, Default)]
pub struct Data {
    /// Number of users. In a key-value store, each has one key.
    pub users: usize,
    pub chats: usize,
    pub chats_per_user: usize,
    /// Number of messages, or of further keys.
    pub preload: usize,
    /// Size of a message's content, or of a value.
    pub payload_bytes: usize,
}

impl Data {
    /// The data for so many clients: a chat for each, up to 256. Preloaded messages are from 1,000 users in 200 chats.
    pub fn new(clients: usize, preload: usize, payload_bytes: usize) -> Self {
        let (users, chats, chats_per_user) =
            if preload == 0 { (clients, clients.min(256), 1) } else { (clients.max(1_000), 200, 3) };
        Self { users, chats, chats_per_user, preload, payload_bytes }
    }
}

/// Creates the calls of a load.
pub struct Workload {
    pub api: Api,
    pub data: Data,
    /// The log index of the set-up's last write.
    pub index: u64,
    /// Stays empty unless the service is the bank.
    pub receipts: Receipts,
    /// Distinguishes names from those of earlier runs on the same cluster.
    name: String,
    /// Empty for `main`.
    machine: String,
    user_ids: Vec<String>,
    chat_ids: Vec<String>,
}

impl Workload {
    /// Creates the data, and waits until all hosts have it.
    pub async fn set_up(api: Api, data: Data, hosts: &[String]) -> Result<Arc<Self>, Failure> {
        Self::set_up_in(String::new(), api, data, hosts).await
    }

    /// Like [`Self::set_up`], in the machine with this name.
    pub async fn set_up_in(machine: String, api: Api, data: Data, hosts: &[String]) -> Result<Arc<Self>, Failure> {
        let name = unique_name();
        let receipts = Receipts::default();
        let mut this =
            Self { api, data, index: 0, receipts, name, machine, user_ids: Vec::new(), chat_ids: Vec::new() };
        let links = Link::to_each(hosts, false, SET_UP_TIMEOUT)?;
        match api {
            Api::Chat => this.create_chats(&links).await?,
            Api::Kv | Api::Etcd => drop(send_all::<()>(&links, "keys", data.users, &|user| this.write(user, 0)).await?),
            Api::Bank(bank) => {
                let calls = bank.opening_calls();
                send_all::<()>(&links, "parts of the bank", calls.len(), &|number| calls[number].clone()).await?;
            }
            Api::Poll | Api::Teller | Api::Floor | Api::Echo | Api::Stores(_) => {}
            Api::Machines(count) => {
                // Hosts open a machine's database at its first write.
                send_all::<()>(&links, "machines", count, &write_to_machine).await?;
                return Ok(Arc::new(this));
            }
        }
        let links = Link::to_each(hosts, api != Api::Etcd, SET_UP_TIMEOUT)?;
        let preloaded = |number| this.write(data.users + number, number / data.users);
        send_all::<()>(&links, "preloaded", data.preload, &preloaded).await?;
        this.index = this.wait_until_served(hosts, SET_UP_TIMEOUT).await?;
        Ok(Arc::new(this))
    }

    /// Creates the workload's users and chats, stores their ids in `self`, and lets each user join `chats_per_user`
    /// chats.
    async fn create_chats(&mut self, links: &[Link]) -> Result<(), Failure> {
        let Data { users, chats, chats_per_user, .. } = self.data;
        let user = |user| self.to_own_machine(create_user(self.name_of(user)));
        let created = send_all::<CreateUserReply>(links, "users", users, &user).await?;
        self.user_ids = created.into_iter().map(|reply| reply.user_id).collect();
        let chat = |chat| {
            let request = CreateChatRequest { creator_id: self.user_id(chat), title: self.name_of(chat) };
            self.to_own_machine(Call::new("/chat.v1.Chat/CreateChat", &request))
        };
        let created = send_all::<CreateChatReply>(links, "chats", chats, &chat).await?;
        self.chat_ids = created.into_iter().map(|reply| reply.chat_id).collect();
        let join = |number| {
            let request =
                JoinChatRequest { user_id: self.user_id(number), chat_id: self.chat_id(number, number / users) };
            self.to_own_machine(Call::new("/chat.v1.Chat/JoinChat", &request))
        };
        send_all::<()>(links, "members", users * chats_per_user, &join).await.map(drop)
    }

    /// Waits until every host answers a linearizable read: it then knows a leader, and has all data. Returns the index.
    pub async fn wait_until_served(&self, hosts: &[String], attempt: Duration) -> Result<u64, Failure> {
        let links = Link::to_each(hosts, false, attempt)?;
        let read = self.read(0, (Level::Linearizable, 0), &[]);
        let replies = try_join_all(links.iter().map(|link| link.call_with_retries(&read))).await?;
        Ok(replies.iter().map(|reply| reply.index).max().unwrap_or(0))
    }

    fn to_own_machine(&self, call: Call) -> Call {
        Call { machine: self.machine.clone(), ..call }
    }

    fn name_of(&self, number: usize) -> String {
        format!("{}-{number}", self.name)
    }

    /// The id of a user of the chat.
    pub fn user_id(&self, user: usize) -> String {
        self.user_ids[user % self.data.users].clone()
    }

    /// The id of one of a user's chats.
    pub fn chat_id(&self, user: usize, choice: usize) -> String {
        let Data { users, chats, chats_per_user, .. } = self.data;
        self.chat_ids[(user % users + choice % chats_per_user) % chats].clone()
    }

    fn content(&self) -> String {
        let mut content = String::with_capacity(self.data.payload_bytes);
        while content.len() < self.data.payload_bytes {
            let rest = &TEXT[rand::random_range(0..TEXT.len())..];
            content.push_str(&rest[..rest.len().min(self.data.payload_bytes - content.len())]);
        }
        content
    }

    /// A write of a user. `choice` selects one of the user's chats.
    pub fn write(&self, user: usize, choice: usize) -> Call {
        let content = self.content();
        match self.api {
            Api::Chat => {
                let user_id = self.user_id(user);
                let chat_id = self.chat_id(user, choice);
                self.to_own_machine(Call::new(SEND_MESSAGE, &SendMessageRequest { user_id, chat_id, content }))
            }
            Api::Kv => {
                self.to_own_machine(Call::new(PUT, &PutRequest { key: self.name_of(user), value: content.into() }))
            }
            Api::Stores(count) => {
                let put = Call::new(PUT, &PutRequest { key: self.name_of(user), value: content.into() });
                Call { machine: machine_name(rand::random_range(0..count)), ..put }
            }
            Api::Poll => {
                let options = vec!["yes".to_owned(), "no".to_owned()];
                Call::new("/poll.v1.Polls/CreatePoll", &CreatePollRequest { question: content, options })
            }
            Api::Bank(bank) => bank.deposit(user),
            Api::Teller => self.to_own_machine(Call::new(DEPOSIT, &DepositRequest { amount: 1 })),
            Api::Floor => Call::new("/kv.v1.Kv/Delete", &DeleteRequest { key: content }),
            Api::Echo => self.read(user, (Level::Local, 0), &[]),
            Api::Etcd => etcd::put(self.name_of(user), content),
            Api::Machines(count) => Call { session: None, ..write_to_machine(rand::random_range(0..count)) },
        }
    }

    /// A read of a user. `written` is the reply to the user's last write, or empty: a chat is read from that message
    /// on.
    pub fn read(&self, user: usize, consistency: (Level, u64), written: &[u8]) -> Call {
        let call = match self.api {
            Api::Chat => {
                let after_us = SendMessageReply::decode(written).map_or(0, |reply| reply.time_us.saturating_sub(1));
                let user_id = self.user_id(user);
                let page_token = String::new();
                let request = GetMessagesRequest { user_id, after_us, limit: READ_LIMIT, page_token };
                Call::new("/chat.v1.Chat/GetMessages", &request)
            }
            Api::Kv => Call::new("/kv.v1.Kv/Get", &GetRequest { key: self.name_of(user) }),
            Api::Poll => Call::new("/poll.v1.Polls/ListPolls", &()),
            Api::Bank(bank) => bank.balance(),
            Api::Teller => Call::new(GET_TOTALS, &()),
            Api::Floor => Call::new("/grpc.health.v1.Health/Check", &()),
            Api::Echo => Call::new("/echo.v1.Echo/Read", &self.content()),
            Api::Etcd => etcd::get(self.name_of(user), consistency.0),
            // These machines have no data to read.
            Api::Machines(_) | Api::Stores(_) => return self.write(user, 0),
        };
        Call { read: Some(consistency), ..self.to_own_machine(call) }
    }

    /// Takes note of the reply to a call of the load; `None` if the call has failed.
    pub fn record_reply(&self, call: &Call, reply: Option<&[u8]>) {
        if let Api::Bank(_) = self.api {
            self.receipts.record_reply(call, reply);
        }
    }
}

/// A name that no other user, key or session has.
pub fn unique_name() -> String {
    format!("bench-{:016x}", rand::random::<u64>())
}

/// The name of one of many machines.
pub fn machine_name(number: usize) -> String {
    format!("{MACHINES_PREFIX}{number}")
}

/// A write to one of many machines, which may be retried.
pub fn write_to_machine(number: usize) -> Call {
    Call { machine: machine_name(number), ..create_user(unique_name()) }
}

/// The write has a session, because a retry would otherwise find the name taken.
fn create_user(name: String) -> Call {
    Call { session: Some((name.as_str().into(), 1)), ..Call::new(CREATE_USER, &CreateUserRequest { name }) }
}

/// Sends `count` calls through all links, and returns their replies in order.
async fn send_all<T: Message + Default>(
    links: &[Link],
    what: &'static str,
    count: usize,
    call: &dyn Fn(usize) -> Call,
) -> Result<Vec<T>, Failure> {
    let bar = progress(count as u64, what);
    let calls = (0..count)
        .zip(links.iter().cycle())
        .map(|(number, link)| async move { link.call_with_retries(&call(number)).await });
    let mut replies = stream::iter(calls).buffered(SET_UP_CONCURRENCY);
    let mut all = Vec::new();
    while let Some(reply) = replies.next().await {
        all.push(T::decode(reply?.payload).map_err(anyhow::Error::from)?);
        bar.inc(1);
    }
    Ok(all)
}
