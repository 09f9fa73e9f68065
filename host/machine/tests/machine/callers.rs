//! The caller of writes and reads: modules get it, sessions are kept by it, and modules of contract 0.1 do not notice
//! it.

use bytes::Bytes;
use prost::Message;
use telegraft_fixtures::MIRROR;
use telegraft_machine::trial::{Candidate, Rehearsal, Trial};
use telegraft_modules::{CHAT, CHAT_0_1};
use telegraft_ports::{Cause, Code, Digest, Machine, Outcome, Queries};
use telegraft_proto::{
    chat,
    internal::{Caller, Claim, Command, Rollback, caller::Kind, command::Body},
};

use crate::{
    probe::{Rig, activation, call, code, command, compiler, entry, message, whole, with_session},
    trial::LoggedRig,
};

const ENTER: &str = "Odd_Names.V1.Rooms/Enter";
const LOOK: &str = "Odd_Names.V1.Rooms/Look";

/// The mirror's reply.
#[derive(Message, PartialEq)]
struct Visitor {
    #[prost(string, tag = "1")]
    principal: String,
    #[prost(string, tag = "2")]
    kind: String,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    claims: Vec<String>,
}

fn named(principal: &str, kind: Kind, roles: &[&str]) -> Option<Caller> {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    Some(Caller { principal: principal.to_owned(), kind: kind.into(), roles, ..Caller::default() })
}

fn token(principal: &str) -> Option<Caller> {
    named(principal, Kind::Token, &[])
}

impl LoggedRig {
    pub fn with(module: &[u8], reuse: bool) -> LoggedRig {
        let mut logged = LoggedRig::empty();
        logged.one(whole(module)).unwrap();
        logged.one(activation(module, reuse)).unwrap();
        logged
    }

    fn write_as(&mut self, caller: &Option<Caller>, method: &str, request: &impl Message) -> Outcome {
        let body = call(method, request.encode_to_vec());
        self.command(Command { caller: caller.clone(), ..command(self.rig.next(), body) })
    }

    /// Rehearses all writes with this module.
    pub fn rehearse_module(&self, module: &'static [u8]) -> Rehearsal {
        let candidate = Candidate {
            bytes: Bytes::from_static(module),
            limits_grow: true,
            time_us: 1,
            entropy: (1, 2),
            ..Candidate::default()
        };
        let folder = self.rig.dir.join("trials");
        let compiler = compiler();
        let trial = Trial { compiler: &compiler, live: &self.rig.reader, folder: &folder, stop: &|| false };
        trial.rehearse(&candidate, &self.log, 100, &mut |_| ()).unwrap()
    }

    /// Creates the user ada, who writes to a chat. Returns her id.
    fn talk(&mut self, caller: &Option<Caller>) -> String {
        let user = chat::CreateUserRequest { name: "ada".into() };
        let reply = self.write_as(caller, "chat.v1.Chat/CreateUser", &user).unwrap();
        let user_id = chat::CreateUserReply::decode(reply).unwrap().user_id;
        self.write_as(caller, "chat.v1.Chat/CreateUser", &user).unwrap_err();
        let request = chat::CreateChatRequest { creator_id: user_id.clone(), title: "tea".into() };
        let reply = self.write_as(caller, "chat.v1.Chat/CreateChat", &request).unwrap();
        let chat_id = chat::CreateChatReply::decode(reply).unwrap().chat_id;
        let request = chat::SendMessageRequest { user_id: user_id.clone(), chat_id, content: "hello".into() };
        self.write_as(caller, "chat.v1.Chat/SendMessage", &request).unwrap();
        user_id
    }
}

/// The expected figures are those that the commit which built the module gives, without callers.
#[test]
fn a_module_of_contract_0_1_has_the_results_and_costs_that_it_had() {
    for caller in [None, named("ada", Kind::Token, &["admin"])] {
        let mut logged = LoggedRig::with(CHAT_0_1, false);
        logged.talk(&caller);
        let cost = logged.rehearse_module(CHAT_0_1).cost_before;
        let effects = Digest(logged.rig.reader.effect_digest().1).to_string();
        assert_eq!((cost.fuel, cost.sql_steps, &effects[..32]), (20_804, 200, "77725b07fd9dbfcdc2554f3da2f60285"));
    }
}

#[test]
fn a_machine_changes_between_the_contracts_with_its_data() {
    let mut logged = LoggedRig::with(CHAT_0_1, false);
    let user_id = logged.talk(&None);
    let request = chat::GetMessagesRequest { user_id, ..Default::default() }.encode_to_vec();
    let read =
        |rig: &Rig, name| rig.reader.query_as("chat.v1.Chat/GetMessages", &request, token(name).as_ref()).unwrap().1;
    let messages = read(&logged.rig, "bob").unwrap();
    let report = logged.rehearse_module(CHAT);
    // Three of the writes make an id, which the library computes in another way since 0.7.0.
    assert_eq!((report.commands, report.differing), (4, 3));

    logged.rig.install(CHAT, false);
    // A message of the old version is found by its id, and the rollback cancels the alarm of a reminder.
    let old = chat::GetMessagesReply::decode(messages.clone()).unwrap().messages.remove(0);
    let reminder = chat::SetReminderRequest { user_id: old.sender_id.clone(), content: "x".into(), in_us: 1, at_us: 0 };
    logged.rig.one(call("chat.v1.Chat/SetReminder", reminder.encode_to_vec())).unwrap();
    let mark = chat::MarkReadRequest { user_id: old.sender_id, chat_id: old.chat_id, message_id: old.message_id };
    logged.rig.one(call("chat.v1.Chat/MarkRead", mark.encode_to_vec())).unwrap();
    assert_eq!(logged.rig.reader.alarm_summary().count, 1);
    let set_mode = |rig: &mut Rig, self_only| {
        let body = call("chat.v1.Chat/SetMode", chat::SetModeRequest { self_only }.encode_to_vec());
        rig.command(Command { caller: named("root", Kind::Token, &["admin"]), ..command(rig.next(), body) }).unwrap();
    };
    let rig = &mut logged.rig;
    set_mode(rig, true);
    assert_eq!((read(rig, "ada"), code(&read(rig, "bob"))), (Ok(messages.clone()), Some(Code::PermissionDenied)));
    let back = Body::Rollback(Rollback { digest: Digest::of(CHAT_0_1).0.to_vec().into(), ..Rollback::default() });
    assert!(message(&rig.one(back.clone())).contains("switch that off with SetMode"));
    set_mode(rig, false);
    rig.one(back).unwrap();
    assert_eq!((read(rig, "bob"), rig.reader.alarm_summary().count), (Ok(messages), 0));
}

#[test]
fn writes_reads_and_rehearsals_get_their_own_caller() {
    let mut ada = named("ada", Kind::Token, &["admin", "write"]);
    ada.as_mut().unwrap().claims.push(Claim { name: "team".into(), value: "a".into() });
    // Each with what the module sees, and the answer if the module requires the role admin.
    let callers = [
        (ada, r#"ada token ["admin", "write"] ["team=a"]"#, None),
        (None, " anonymous [] []", Some(Code::Unauthenticated)),
        (named("bob", Kind::Certificate, &["write"]), r#"bob certificate ["write"] []"#, Some(Code::PermissionDenied)),
        (named("", Kind::Anonymous, &["admin"]), r#" anonymous ["admin"] []"#, None),
    ];
    let seen = |outcome: Outcome| {
        let Visitor { principal, kind, roles, claims } = Visitor::decode(outcome.unwrap()).unwrap();
        format!("{principal} {kind} {roles:?} {claims:?}")
    };
    for reuse in [false, true] {
        let mut logged = LoggedRig::with(MIRROR, reuse);
        for (caller, expected, as_admin) in &callers {
            // The newest entry has another caller than this read.
            assert_eq!(seen(logged.rig.reader.query_as(LOOK, b"", caller.as_ref()).unwrap().1), *expected);
            assert_eq!(seen(logged.write_as(caller, ENTER, &())), *expected);
            // A string is encoded as field 1, like the role of a `Door`.
            assert_eq!(code(&logged.write_as(caller, ENTER, &"admin".to_owned())), *as_admin);
        }
        let report = logged.rehearse_module(MIRROR);
        assert_eq!((report.differing, report.cost_after.replies, report.cost_after.rejections), (0, 6, 2));
        assert!(!report.notes.iter().any(|note| note.contains("other effects")), "{:?}", report.notes);
    }
}

#[test]
fn callers_with_the_same_client_id_have_separate_sessions() {
    // The probe's reply to `context` differs from entry to entry.
    let ask = |rig: &mut Rig, caller: &Option<Caller>, client: &str, payload: &str| {
        let command = with_session(command(rig.next(), call("context", payload)), client, 1);
        rig.command(Command { caller: caller.clone(), ..command })
    };
    let mut rig = Rig::probe();
    let callers = [token("ada"), token("bob"), named("ada", Kind::Certificate, &[]), None];
    let first = callers.each_ref().map(|caller| ask(&mut rig, caller, "c", "").unwrap());
    assert_eq!(first.iter().collect::<std::collections::BTreeSet<_>>().len(), callers.len());

    let mut rig = rig.reopen();
    assert_eq!(callers.each_ref().map(|caller| ask(&mut rig, caller, "c", "").unwrap()), first);
    // Roles may change before a retry.
    assert_eq!(ask(&mut rig, &named("ada", Kind::Token, &["admin"]), "c", "").unwrap(), first[0]);
    assert_eq!(ask(&mut rig, &named("", Kind::Anonymous, &["write"]), "c", "").unwrap(), first[3]);
    // Another request with the same number is refused only in the caller's own session.
    let reused = Cause::RequestReused { client: "c".to_owned(), request: 1, first: 3 };
    assert_eq!(ask(&mut rig, &token("ada"), "c", "other").unwrap_err().cause, reused);
    ask(&mut rig, &token("eve"), "c", "other").unwrap();

    // An anonymous caller cannot use the name of another caller's session.
    let database = rusqlite::Connection::open(rig.dir.join("machine.db")).unwrap();
    let name: String =
        database.query_row("SELECT client FROM _telegraft_sessions WHERE at = 3", [], |row| row.get(0)).unwrap();
    assert!(matches!(ask(&mut rig, &None, &name, "").unwrap_err().cause, Cause::ClientIdTooLong { .. }));
}

#[test]
fn a_kind_of_caller_that_only_a_newer_version_knows_halts_the_machine() {
    let mut rig = Rig::probe();
    let caller = Some(Caller { principal: "ada".to_owned(), kind: 99, ..Caller::default() });
    let outcomes = rig.machine.apply(&[entry(3, Command { caller, ..command(3, call("context", "")) })]).unwrap();
    assert!(outcomes.is_empty() && rig.machine.halted().is_some_and(|why| why.contains("a newer one wrote it")));
}

#[test]
fn a_write_that_has_come_by_no_route_never_runs_the_method_of_one() {
    let mut rig = Rig::empty();
    rig.install(&telegraft_fixtures::inbox(b'A', b'a'), false);
    let refused = rig.one(call("inbox.v1.Inbox/Take", "")).unwrap_err();
    assert!(refused.message().contains("answers an HTTP route"), "{refused:?}");
}
