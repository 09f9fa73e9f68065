//! A machine with the chat module, and entries for it. Several benchmarks use it.

use bytes::Bytes;
use prost::Message as _;
use telegraft_machine::SqliteMachine;
use telegraft_ports::{Digest, Machine};
use telegraft_proto::{
    chat::{CreateChatReply, CreateChatRequest, CreateUserReply, CreateUserRequest, SendMessageRequest},
    internal::{Activate, Call, Command, ModuleChunk, command::Body},
};
use telegraft_raft::{Entry, EntryKind, Index};
use telegraft_wasm::{Compiler, CompilerOptions};

fn entry(index: Index, body: Body) -> Entry {
    let command = Command {
        time_us: 1_700_000_000_000_000 + index,
        entropy_high: index,
        entropy_low: !index,
        body: Some(body),
        ..Command::default()
    };
    Entry { term: 1, index, kind: EntryKind::Normal, data: command.encode_to_vec().into() }
}

/// A machine with the chat active, and with one user, who writes to some chats in turn.
pub struct Chat {
    pub machine: SqliteMachine,
    compiler: Compiler,
    next: Index,
    user_id: String,
    chat_ids: Vec<String>,
    /// Has the machine's data, in `machine`.
    #[allow(dead_code, reason = "not all benchmarks read it")]
    pub folder: tempfile::TempDir,
}

impl Chat {
    pub fn new(reuse: bool, chats: u64) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let compiler = Compiler::new(CompilerOptions::new(folder.path().join("modules"))).expect("a compiler");
        Self::with(compiler, folder, reuse, chats)
    }

    /// Another machine of the same host, with fresh instances and without chats.
    #[allow(dead_code, reason = "not all benchmarks have several machines")]
    pub fn another(&self) -> Self {
        Self::with(self.compiler.clone(), tempfile::tempdir().expect("a temporary folder"), false, 0)
    }

    fn with(compiler: Compiler, folder: tempfile::TempDir, reuse: bool, chats: u64) -> Self {
        let path = folder.path().join("machine");
        std::fs::create_dir_all(&path).expect("a folder");
        let (machine, _reader) = telegraft_machine::open(compiler.clone(), &path).expect("a machine");
        let mut chat = Self { machine, compiler, next: 1, user_id: String::new(), chat_ids: Vec::new(), folder };
        let digest = Bytes::copy_from_slice(&Digest::of(telegraft_modules::CHAT).0);
        chat.apply(Body::ModuleChunk(ModuleChunk {
            digest: digest.clone(),
            size: telegraft_modules::CHAT.len() as u64,
            offset: 0,
            data: Bytes::from_static(telegraft_modules::CHAT),
            name: "chat".into(),
            version: "0".into(),
            schema: 2,
            stored: false,
            renews: false,
        }));
        chat.apply(Body::Activate(Activate { digest, reuse, ..Activate::default() }));
        let user = chat.call("CreateUser", &CreateUserRequest { name: "ada".into() });
        chat.user_id = CreateUserReply::decode(user).expect("a reply").user_id;
        for _ in 0..chats {
            let creator_id = chat.user_id.clone();
            let reply = chat.call("CreateChat", &CreateChatRequest { creator_id, title: "bench".into() });
            chat.chat_ids.push(CreateChatReply::decode(reply).expect("a reply").chat_id);
        }
        chat
    }

    fn call(&mut self, method: &str, request: &impl prost::Message) -> Bytes {
        let method = format!("chat.v1.Chat/{method}");
        self.apply(Body::Call(Call { method, payload: request.encode_to_vec().into() }))
    }

    fn apply(&mut self, body: Body) -> Bytes {
        let entries = [entry(self.next, body)];
        self.next += 1;
        let mut outcomes = self.machine.apply(&entries).expect("no fault");
        outcomes.remove(0).expect("an accepted command")
    }

    /// The next entries, each with a new user, as `telegraft bench many` writes them.
    #[allow(dead_code, reason = "not all benchmarks have several machines")]
    pub fn users(&mut self, count: u64) -> Vec<Entry> {
        let first = self.next;
        self.next += count;
        let user = |index: Index| {
            let request =
                CreateUserRequest { name: format!("bench-{:016x}", index.wrapping_mul(0x9e37_79b9_7f4a_7c15)) };
            let call = Call { method: "chat.v1.Chat/CreateUser".into(), payload: request.encode_to_vec().into() };
            entry(index, Body::Call(call))
        };
        (first..first + count).map(user).collect()
    }

    /// The next entries, each with a message of 200 bytes.
    pub fn messages(&mut self, count: u64) -> Vec<Entry> {
        let first = self.next;
        self.next += count;
        (first..first + count)
            .map(|index| {
                let method = "chat.v1.Chat/SendMessage".into();
                let chat_id = self.chat_ids[index as usize % self.chat_ids.len()].clone();
                let request = SendMessageRequest { user_id: self.user_id.clone(), chat_id, content: "x".repeat(200) };
                entry(index, Body::Call(Call { method, payload: request.encode_to_vec().into() }))
            })
            .collect()
    }
}
