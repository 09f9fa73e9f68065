//! Calls of the repository's own modules: valid ones, and some that each module must reject.

use prost::Message;
use telegraft_proto::{chat, internal::command::Body, kv};

use super::{
    Item, Random, Recorder,
    workload::{maybe_of_a_client, replies, with_retries},
};
use crate::probe::call;

/// Bytes that are not a protobuf message.
const MALFORMED: &[u8] = &[0x0a, 4, b'x'];

const NO_ID: [&str; 4] = ["", "nobody", "00000000-0000-7000-8000-000000000000", "01890a5d-ac96-774b-bcce-b302099a8057"];

/// The existing users and chats.
#[derive(Default)]
pub struct People {
    users: Vec<String>,
    chats: Vec<String>,
}

impl People {
    /// Makes `count` calls of the chat.
    pub fn talk(&mut self, r: &mut Recorder, random: &mut Random, count: usize) {
        let bodies: Vec<Body> = (0..count).map(|_| self.call(random)).collect();
        let items = bodies.into_iter().map(|body| maybe_of_a_client(random, body)).collect();
        let items = with_retries(random, items);
        let outcomes = r.apply(items.clone());
        for (at, reply) in replies::<chat::CreateUserReply>(&outcomes) {
            let (Item::Plain(body) | Item::Session(_, _, body)) = &items[at] else { continue };
            let known = match method(body) {
                "chat.v1.Chat/CreateUser" => &mut self.users,
                "chat.v1.Chat/CreateChat" => &mut self.chats,
                _ => continue,
            };
            if !known.contains(&reply.user_id) {
                known.push(reply.user_id);
            }
        }
    }

    fn call(&self, random: &mut Random) -> Body {
        match random.below(16) {
            0..=2 => {
                let names = ["", " a", "a ", "a\nb", "\u{2003}", "ada", "\u{e9}\u{e9}"];
                let name = match random.below(4) {
                    0 => random.pick(&names).to_owned(),
                    1 => "x".repeat(60 + random.below(8)),
                    _ => format!("user {}", random.below(200)),
                };
                send("chat.v1.Chat/CreateUser", &chat::CreateUserRequest { name })
            }
            3 => {
                let title = "t".repeat(random.below(140));
                send("chat.v1.Chat/CreateChat", &chat::CreateChatRequest { creator_id: self.user(random), title })
            }
            4..=6 => {
                let user_id = self.user(random);
                let chat_id = self.chat(random);
                send("chat.v1.Chat/JoinChat", &chat::JoinChatRequest { user_id, chat_id })
            }
            7..=13 => {
                let content = match random.below(12) {
                    0 => String::new(),
                    1 => "c".repeat(4_090 + random.below(12)),
                    2 => "\u{1f600}\0\n".to_owned(),
                    _ => format!("message {}", "word ".repeat(random.below(30))),
                };
                let user_id = self.user(random);
                let chat_id = self.chat(random);
                send("chat.v1.Chat/SendMessage", &chat::SendMessageRequest { user_id, chat_id, content })
            }
            14 => call(random.pick(&["chat.v1.Chat/SendMessage", "chat.v1.Chat/CreateUser"]), MALFORMED),
            _ => {
                let methods = ["", "chat.v1.Chat/GetMessages", "chat.v1.Chat/None", "kv.v1.Kv/Put", "\u{e9}"];
                call(random.pick(&methods), "")
            }
        }
    }

    fn user(&self, random: &mut Random) -> String {
        known(random, &self.users)
    }

    fn chat(&self, random: &mut Random) -> String {
        known(random, &self.chats)
    }
}

/// An existing id, or sometimes another one.
fn known(random: &mut Random, ids: &[String]) -> String {
    if ids.is_empty() || random.one_in(10) {
        random.pick(&NO_ID).to_owned()
    } else {
        ids[random.below(ids.len())].clone()
    }
}

fn method(body: &Body) -> &str {
    match body {
        Body::Call(call) => &call.method,
        _ => "",
    }
}

fn send(method: &str, request: &impl Message) -> Body {
    call(method, request.encode_to_vec())
}

#[derive(Clone, PartialEq, Message)]
struct CreatePoll {
    #[prost(string, tag = "1")]
    question: String,
    #[prost(string, repeated, tag = "2")]
    options: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct PollId {
    #[prost(string, tag = "1")]
    poll_id: String,
}

#[derive(Clone, PartialEq, Message)]
struct Vote {
    #[prost(string, tag = "1")]
    poll_id: String,
    #[prost(string, tag = "2")]
    voter: String,
    #[prost(uint32, tag = "3")]
    option: u32,
}

/// Creates polls, votes on each, and closes most of them.
pub fn polls(r: &mut Recorder, random: &mut Random, count: usize) {
    for _ in 0..count {
        let options = (0..random.below(12)).map(|n| format!("option {}", n.min(8 + random.below(4)))).collect();
        let question = "why? ".repeat(random.below(45));
        let odd = send("poll.v1.Polls/CreatePoll", &CreatePoll { question, options });
        let options = ["yes", "no", "later"].map(str::to_owned).to_vec();
        let made = send("poll.v1.Polls/CreatePoll", &CreatePoll { question: "Tea?".to_owned(), options });
        let outcomes = r.apply([odd, made]);
        let poll_id = replies::<PollId>(&outcomes).last().map_or_else(String::new, |(_, reply)| reply.poll_id);
        let vote = |random: &mut Random| {
            let poll_id = if random.one_in(9) { random.pick(&NO_ID).to_owned() } else { poll_id.clone() };
            let voter =
                if random.one_in(9) { "v".repeat(random.below(80)) } else { format!("voter {}", random.below(9)) };
            send("poll.v1.Polls/Vote", &Vote { poll_id, voter, option: random.below(4) as u32 })
        };
        let mut bodies: Vec<Body> = (0..30).map(|_| vote(random)).collect();
        bodies.push(call(random.pick(&["poll.v1.Polls/Vote", "poll.v1.Polls/ClosePoll"]), MALFORMED));
        bodies.push(call(random.pick(&["poll.v1.Polls/GetPoll", "", "poll.v1.Polls/None"]), ""));
        if !random.one_in(4) {
            let close = send("poll.v1.Polls/ClosePoll", &PollId { poll_id: poll_id.clone() });
            bodies.extend([close.clone(), close, vote(random)]);
        }
        let items = bodies.into_iter().map(|body| maybe_of_a_client(random, body)).collect();
        r.apply(with_retries(random, items));
    }
}

/// Writes forty pairs, `count` times.
pub fn pairs(r: &mut Recorder, random: &mut Random, count: usize) {
    for _ in 0..count {
        let bodies: Vec<Body> = (0..40).map(|_| pair(random)).collect();
        let items = bodies.into_iter().map(|body| maybe_of_a_client(random, body)).collect();
        r.apply(with_retries(random, items));
    }
}

fn pair(random: &mut Random) -> Body {
    let key = match random.below(20) {
        0 => String::new(),
        1 => "k".repeat(1_020 + random.below(8)),
        2 => "\u{10ffff}\0".to_owned(),
        _ => format!("key {}", random.below(40)),
    };
    let value = |random: &mut Random| match random.below(20) {
        0 => vec![7; 65_534 + random.below(4)],
        1 => Vec::new(),
        _ => vec![b'a' + random.below(4) as u8; 1 + random.below(3)],
    };
    match random.below(10) {
        0..=3 => send("kv.v1.Kv/Put", &kv::PutRequest { key, value: value(random).into() }),
        4..=7 => {
            let expected = (!random.one_in(5)).then(|| value(random).into());
            send("kv.v1.Kv/CompareAndSet", &kv::CompareAndSetRequest { key, expected, value: value(random).into() })
        }
        8 => send("kv.v1.Kv/Delete", &kv::DeleteRequest { key }),
        _ => call(random.pick(&["kv.v1.Kv/Put", "kv.v1.Kv/Scan", "kv.v1.Kv/None", ""]), MALFORMED),
    }
}
