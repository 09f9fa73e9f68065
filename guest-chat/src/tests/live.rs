//! Tests subscriptions, edits, read markers, roles, rules and reminders, on the guest library's test machine.

use std::time::Duration;

use telegraft_guest::{
    Caller, Context, Failure,
    FailureCode::{
        FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, ResourceExhausted, Unauthenticated,
    },
    Module, Store, Subscriber, TestMachine, Uuid,
    prost::Message,
};

use super::{refused, some_id};
use crate::{
    Chat, lookup,
    proto::{chat_event::What, *},
    reminders::REMINDERS_MAX,
    schema::MIGRATIONS,
};

const SECOND_US: u64 = 1_000_000;

/// A machine with one chat. Its owner is ada; bob and eve are members.
struct World {
    machine: TestMachine<Chat>,
    chat: String,
}

impl World {
    fn new() -> Self {
        let mut world = Self { machine: TestMachine::new(), chat: String::new() };
        for name in ["ada", "bob", "eve", "zed"] {
            world.write::<CreateUserReply>("CreateUser", &CreateUserRequest { name: name.into() }).unwrap();
        }
        world.create("ada", "tea");
        assert!(world.join("bob").unwrap() && world.join("eve").unwrap());
        world
    }

    fn write<Reply: Message + Default>(&mut self, method: &str, request: &impl Message) -> Result<Reply, Failure> {
        self.machine.apply(&format!("chat.v1.Chat/{method}"), request)
    }

    fn change(&mut self, method: &str, request: &impl Message) -> Result<bool, Failure> {
        self.write(method, request).map(|done: Done| done.changed)
    }

    fn read<Reply: Message + Default>(&self, method: &str, request: &impl Message) -> Result<Reply, Failure> {
        self.machine.query(&format!("chat.v1.Chat/{method}"), request)
    }

    fn id(&self, name: &str) -> String {
        let store: &dyn Store = self.machine.store();
        let id = store.first::<(Uuid,)>("SELECT id FROM users WHERE name = ?1", &[name.into()]).unwrap();
        id.map(|(id,)| id.to_string()).unwrap_or_default()
    }

    fn ids(&self, name: &str) -> (String, String) {
        (self.id(name), self.chat.clone())
    }

    /// Creates a chat, which the following calls use.
    fn create(&mut self, name: &str, title: &str) {
        let request = CreateChatRequest { creator_id: self.id(name), title: title.into() };
        self.chat = self.write::<CreateChatReply>("CreateChat", &request).unwrap().chat_id;
    }

    fn join(&mut self, name: &str) -> Result<bool, Failure> {
        let (user_id, chat_id) = self.ids(name);
        self.write("JoinChat", &JoinChatRequest { user_id, chat_id }).map(|reply: JoinChatReply| reply.joined)
    }

    fn leave(&mut self, name: &str) -> Result<bool, Failure> {
        let (user_id, chat_id) = self.ids(name);
        self.change("LeaveChat", &LeaveChatRequest { user_id, chat_id })
    }

    fn send(&mut self, name: &str, content: &str) -> Result<String, Failure> {
        let (user_id, chat_id) = self.ids(name);
        let request = SendMessageRequest { user_id, chat_id, content: content.into() };
        self.write("SendMessage", &request).map(|reply: SendMessageReply| reply.message_id)
    }

    fn edit(&mut self, name: &str, message: &str, content: &str) -> Result<bool, Failure> {
        let (user_id, chat_id) = self.ids(name);
        let request = EditMessageRequest { user_id, chat_id, message_id: message.into(), content: content.into() };
        self.change("EditMessage", &request)
    }

    fn delete(&mut self, name: &str, message: &str) -> Result<bool, Failure> {
        let (user_id, chat_id) = self.ids(name);
        self.change("DeleteMessage", &DeleteMessageRequest { user_id, chat_id, message_id: message.into() })
    }

    fn mark(&mut self, name: &str, message: &str) -> Result<bool, Failure> {
        let (user_id, chat_id) = self.ids(name);
        self.change("MarkRead", &MarkReadRequest { user_id, chat_id, message_id: message.into() })
    }

    fn set_role(&mut self, name: &str, member: &str, role: Role) -> Result<bool, Failure> {
        let (user_id, chat_id) = self.ids(name);
        self.change("SetRole", &SetRoleRequest { user_id, chat_id, member_id: self.id(member), role: role.into() })
    }

    fn remove(&mut self, name: &str, member: &str, ban: bool) -> Result<bool, Failure> {
        let (user_id, chat_id) = self.ids(name);
        self.change("RemoveMember", &RemoveMemberRequest { user_id, chat_id, member_id: self.id(member), ban })
    }

    fn set_rules(&mut self, name: &str, rules: Rules) -> Result<bool, Failure> {
        let (user_id, chat_id) = self.ids(name);
        self.change("SetRules", &SetRulesRequest { user_id, chat_id, rules: Some(rules) })
    }

    fn remind(&mut self, name: &str, content: &str, in_us: u64, at_us: u64) -> Result<Reminder, Failure> {
        self.write("SetReminder", &SetReminderRequest { user_id: self.id(name), content: content.into(), in_us, at_us })
    }

    fn subscribe(&self, name: &str, after: &str) -> Result<Subscriber<ChatEvent>, Failure> {
        let request = SubscribeRequest { user_id: self.id(name), after: after.into() };
        self.machine.subscribe(&ChatService::SUBSCRIBE, &request)
    }

    /// A subscriber's new events, each in a few words.
    fn heard(&self, subscriber: &mut Subscriber<ChatEvent>) -> Vec<String> {
        let words = |event: ChatEvent| match event.what.unwrap() {
            What::Sent(message) => message.content,
            What::Edited(message) => format!("edited {}", message.content),
            What::Deleted(deletion) => (if deletion.expired { "expired" } else { "deleted" }).into(),
            What::Joined(user) => format!("{} joined", user.name),
            What::Left(user) => format!("{} left", user.name),
            What::RoleChanged(user) => format!("{} is {:?}", user.name, user.role()),
            What::Read(user) => format!("{} read", user.name),
            What::RulesChanged(_) => "rules".into(),
            What::Reminder(reminder) => format!("remember {}", reminder.content),
        };
        self.machine.receive(subscriber).into_iter().map(words).collect()
    }

    fn newest(&self, name: &str, limit: u32, page_token: &str) -> Result<GetMessagesReply, Failure> {
        let (user_id, chat_id) = self.ids(name);
        self.read("GetChatMessages", &GetChatMessagesRequest { user_id, chat_id, limit, page_token: page_token.into() })
    }

    fn contents(&self) -> Vec<String> {
        self.newest("ada", 0, "").unwrap().messages.into_iter().map(|message| message.content).collect()
    }

    fn chats(&self, name: &str, limit: u32, page_token: &str) -> Result<ChatList, Failure> {
        self.read("GetChats", &GetChatsRequest { user_id: self.id(name), limit, page_token: page_token.into() })
    }

    fn find(&self, name: &str, words: &str, limit: u32, token: &str) -> Result<ChatList, Failure> {
        let request = FindChatsRequest { user_id: self.id(name), words: words.into(), limit, page_token: token.into() };
        self.read("FindChats", &request)
    }

    fn members(&self) -> Vec<ChatUser> {
        let request = GetChatUsersRequest { chat_id: self.chat.clone(), ..Default::default() };
        self.read::<GetChatUsersReply>("GetChatUsers", &request).unwrap().users
    }

    fn roles(&self) -> Vec<Role> {
        self.members().iter().map(ChatUser::role).collect()
    }
}

fn titles(list: &ChatList) -> Vec<&str> {
    list.chats.iter().map(|chat| chat.title.as_str()).collect()
}

#[test]
fn a_subscriber_hears_a_chat_exactly_while_it_is_a_member_and_resumes_at_any_position() {
    let mut world = World::new();
    let start = world.machine.context().index.to_string();
    let mut zed = world.subscribe("zed", "").unwrap();
    world.send("ada", "before").unwrap();
    world.join("zed").unwrap();
    world.send("ada", "one").unwrap();
    world.send("zed", "").unwrap_err();
    assert_eq!([world.leave("zed").unwrap(), world.leave("zed").unwrap()], [true, false]);
    world.send("ada", "between").unwrap();
    refused(world.send("zed", "x"), PermissionDenied, "is not in chat");
    world.join("zed").unwrap();
    world.remove("ada", "zed", false).unwrap();
    world.create("zed", "mine");
    world.chat = world.chat.to_uppercase();
    world.send("zed", "two").unwrap();
    let all = ["zed joined", "one", "zed left", "zed joined", "zed left", "zed joined", "two"];
    assert_eq!(world.heard(&mut zed), all);

    let events = world.machine.receive(&mut world.subscribe("zed", &start).unwrap());
    assert_eq!(events.len(), all.len());
    for (number, event) in events.iter().enumerate() {
        assert_eq!(world.heard(&mut world.subscribe("zed", &event.position).unwrap()), all[number + 1..]);
    }
    refused(world.subscribe("zed", "soon"), InvalidArgument, "position");
}

#[test]
fn a_message_is_one_event_with_what_a_read_returns_but_the_name() {
    let mut world = World::new();
    let mut bob = world.subscribe("bob", "").unwrap();
    let before = world.machine.events().len();
    world.send("ada", "hello").unwrap();
    assert_eq!(world.machine.events().len(), before + 1);
    let read = world.newest("bob", 0, "").unwrap().messages.remove(0);
    assert_eq!(read.sender_name, "ada");
    let expected = ChatEvent {
        position: format!("{}.0", world.machine.context().index),
        chat_id: world.chat.clone(),
        what: Some(What::Sent(ChatMessage { sender_name: String::new(), ..read })),
    };
    assert_eq!(world.machine.receive(&mut bob), [expected]);
}

#[test]
fn senders_edit_and_delete_their_messages_and_moderators_delete_any() {
    let mut world = World::new();
    let [first, second, third] = ["1", "2", "3"].map(|content| world.send("bob", content).unwrap());
    let mut eve = world.subscribe("eve", "").unwrap();
    refused(world.edit("ada", &first, "x"), PermissionDenied, "only its sender");
    refused(world.edit("bob", &first, ""), InvalidArgument, "content is empty");
    refused(world.edit("bob", &some_id(), "x"), NotFound, "no message");
    assert!(!world.edit("bob", &first, "1").unwrap());
    assert!(world.edit("bob", &first, "one").unwrap());
    let edited_us = world.machine.context().time_us;
    refused(world.delete("eve", &second), PermissionDenied, "the messages of others");
    assert!(world.delete("bob", &second).unwrap() && world.delete("ada", &third).unwrap());
    refused(world.delete("bob", &second), NotFound, "no message");
    assert_eq!(world.heard(&mut eve), ["edited one", "deleted", "deleted"]);
    let request = GetMessagesRequest { user_id: world.id("eve"), ..Default::default() };
    let messages = world.read::<GetMessagesReply>("GetMessages", &request).unwrap().messages;
    assert_eq!(messages.iter().map(|m| (&*m.content, m.edited_us)).collect::<Vec<_>>(), [("one", edited_us)]);
    // The owner of another chat has no power here.
    world.create("zed", "other");
    refused(world.delete("zed", &first), NotFound, "no message");
}

#[test]
fn a_read_marker_only_moves_forward_and_decides_what_is_unread() {
    let mut world = World::new();
    let [first, second, _] = ["1", "2", "3"].map(|content| world.send("ada", content).unwrap());
    world.send("bob", "4").unwrap();
    let unread = |world: &World| ["ada", "bob", "eve"].map(|name| world.chats(name, 0, "").unwrap().chats[0].unread);
    assert_eq!(unread(&world), [1, 3, 4]);
    let mut ada = world.subscribe("ada", "").unwrap();
    assert_eq!([&second, &second, &first].map(|message| world.mark("bob", message).unwrap()), [true, false, false]);
    assert_eq!((unread(&world), world.heard(&mut ada)), ([1, 1, 4], vec!["bob read".into()]));
    assert_eq!(world.members()[1].read_us, world.newest("bob", 0, "").unwrap().messages[2].time_us);
    for _ in 0..120 {
        world.send("ada", "more").unwrap();
    }
    assert_eq!(unread(&world), [0, 100, 100]);
}

#[test]
fn a_chat_has_one_owner_who_sets_roles() {
    let mut world = World::new();
    let mut eve = world.subscribe("eve", "").unwrap();
    refused(world.set_role("bob", "bob", Role::Moderator), PermissionDenied, "only the owner");
    refused(world.set_role("ada", "zed", Role::Moderator), NotFound, "is not in chat");
    refused(world.set_role("ada", "bob", Role::Unspecified), InvalidArgument, "role must be");
    refused(world.set_role("ada", "ada", Role::Member), FailedPrecondition, "needs an owner");
    refused(world.leave("ada"), FailedPrecondition, "needs an owner");
    assert!(world.set_role("ada", "bob", Role::Owner).unwrap() && !world.set_role("bob", "bob", Role::Owner).unwrap());
    assert_eq!(world.roles(), [Role::Moderator, Role::Owner, Role::Member]);
    refused(world.set_role("ada", "eve", Role::Moderator), PermissionDenied, "only the owner");
    // A role ends with the membership.
    assert!(world.leave("ada").unwrap() && world.join("ada").unwrap());
    assert_eq!(world.roles(), [Role::Member, Role::Owner, Role::Member]);
    assert_eq!(world.heard(&mut eve), ["ada is Moderator", "bob is Owner", "ada left", "ada joined"]);
    assert!(["ada", "eve", "bob"].iter().all(|name| world.leave(name).unwrap()));
}

#[test]
fn members_are_removed_and_banned_by_those_who_rank_above_them() {
    let mut world = World::new();
    refused(world.remove("bob", "eve", false), PermissionDenied, "only the owner and moderators");
    world.set_role("ada", "bob", Role::Moderator).unwrap();
    for member in ["ada", "bob"] {
        refused(world.remove("bob", member, true), PermissionDenied, "does not rank below");
    }
    assert!(world.remove("bob", "eve", false).unwrap() && world.join("eve").unwrap());
    assert!(world.remove("bob", "eve", true).unwrap() && !world.remove("bob", "eve", true).unwrap());
    refused(world.join("eve"), PermissionDenied, "is banned");
    refused(world.newest("eve", 0, ""), PermissionDenied, "is not in chat");
    refused(world.remove("bob", "eve", false), PermissionDenied, "only the owner can lift");
    assert!(world.remove("ada", "eve", false).unwrap() && world.join("eve").unwrap());
}

#[test]
fn a_rate_limit_counts_the_messages_and_edits_of_each_member_by_the_time_of_the_log() {
    let mut world = World::new();
    let limit = Rules { rate_messages: 2, rate_window_us: 10 * SECOND_US, ..Default::default() };
    refused(world.set_rules("bob", limit), PermissionDenied, "only the owner");
    refused(world.set_rules("ada", Rules { rate_window_us: 0, ..limit }), InvalidArgument, "needs both");
    refused(world.set_rules("ada", Rules { expire_after_us: u64::MAX, ..limit }), InvalidArgument, "3650 days");
    assert_eq!([world.set_rules("ada", limit).unwrap(), world.set_rules("ada", limit).unwrap()], [true, false]);
    assert_eq!(world.chats("bob", 0, "").unwrap().chats[0].rules, Some(limit));
    let first = world.send("bob", "1").unwrap();
    world.edit("bob", &first, "one").unwrap();
    refused(world.send("bob", "x"), ResourceExhausted, "2 per 10000 ms: try again in 9998 ms");
    refused(world.edit("bob", &first, "x"), ResourceExhausted, "rate limit");
    world.send("eve", "2").unwrap();
    assert!(world.leave("bob").unwrap() && world.join("bob").unwrap());
    world.machine.advance(Duration::from_secs(9));
    refused(world.send("bob", "x"), ResourceExhausted, "rate limit");
    world.machine.advance(Duration::from_secs(1));
    assert_eq!(["3", "4", "x"].map(|content| world.send("bob", content).is_ok()), [true, true, false]);
    world.set_rules("ada", Rules::default()).unwrap();
    world.send("bob", "5").unwrap();
    assert_eq!(world.contents(), ["5", "4", "3", "2", "one"]);
}

#[test]
fn messages_expire_by_the_rule_at_the_time_when_they_were_sent() {
    let mut world = World::new();
    world.send("ada", "old").unwrap();
    world.set_rules("ada", Rules { expire_after_us: 60 * SECOND_US, ..Default::default() }).unwrap();
    let [edited, deleted] = ["1", "2"].map(|content| world.send("bob", content).unwrap());
    world.set_rules("ada", Rules::default()).unwrap();
    world.send("ada", "new").unwrap();
    assert!(world.edit("bob", &edited, "one").unwrap() && world.delete("bob", &deleted).unwrap());
    let message = world.newest("ada", 0, "").unwrap().messages.remove(1);
    assert_eq!((message.expires_us, world.machine.alarms().len()), (message.time_us + 60 * SECOND_US, 1));
    let mut eve = world.subscribe("eve", "").unwrap();
    world.machine.advance(Duration::from_secs(59));
    assert_eq!(world.contents(), ["new", "one", "old"]);
    world.machine.advance(Duration::from_secs(1));
    assert_eq!((world.contents(), world.heard(&mut eve)), (vec!["new".into(), "old".into()], vec!["expired".into()]));
    assert!(world.machine.alarms().is_empty());
}

#[test]
fn a_reminder_reaches_only_its_user_and_stays_until_it_is_deleted() {
    let mut world = World::new();
    let [mut ada, mut bob] = ["ada", "bob"].map(|name| world.subscribe(name, "").unwrap());
    let late = world.remind("ada", "late", 9 * SECOND_US, 0).unwrap();
    let tea = world.remind("ada", "tea", 0, late.at_us - 5 * SECOND_US).unwrap();
    let never = world.remind("ada", "never", SECOND_US, 0).unwrap();
    for (name, expected) in [("bob", false), ("ada", true)] {
        let request = DeleteReminderRequest { user_id: world.id(name), reminder_id: never.reminder_id.clone() };
        assert_eq!(world.change("DeleteReminder", &request).unwrap(), expected);
    }
    assert_eq!(world.machine.alarms().len(), 2);
    world.machine.advance(Duration::from_secs(5));
    assert_eq!((world.heard(&mut ada), world.heard(&mut bob)), (vec!["remember tea".into()], vec![]));
    let listed: GetRemindersReply =
        world.read("GetReminders", &GetRemindersRequest { user_id: world.id("ada") }).unwrap();
    assert_eq!(listed.reminders, [Reminder { is_due: true, ..tea }, late]);

    for (in_us, at_us, why) in
        [(0, 0, "exactly one"), (1, 1, "exactly one"), (u64::MAX, 0, "days"), (0, u64::MAX, "days")]
    {
        refused(world.remind("bob", "x", in_us, at_us), InvalidArgument, why);
    }
    for _ in 0..REMINDERS_MAX {
        world.remind("bob", "x", SECOND_US, 0).unwrap();
    }
    refused(world.remind("bob", "x", SECOND_US, 0), ResourceExhausted, "has 100 reminders");
}

#[test]
fn users_chats_and_messages_are_found_page_by_page() {
    let mut world = World::new();
    let user =
        |name: &str, user_id| world.read::<GetUserReply>("GetUser", &GetUserRequest { name: name.into(), user_id });
    let bob = GetUserReply { user_id: world.id("bob"), name: "bob".into() };
    assert_eq!([user("bob", String::new()).unwrap(), user("", world.id("bob")).unwrap()], [bob.clone(), bob]);
    refused(user("Bob", String::new()), NotFound, "no such user");
    refused(user("", String::new()), InvalidArgument, "exactly one");

    for content in ["1", "2", "3"] {
        world.send("ada", content).unwrap();
    }
    let first = world.newest("bob", 2, "").unwrap();
    let second = world.newest("bob", 2, &first.next_page_token).unwrap();
    assert_eq!((&*first.messages[1].content, &*second.messages[0].content, &*second.next_page_token), ("2", "1", ""));

    world.create("bob", "Green Tea");
    for _ in 0..lookup::SEARCHED_PER_PAGE - 1 {
        world.create("zed", "coffee");
    }
    let first = world.chats("bob", 1, "").unwrap();
    let second = world.chats("bob", 1, &first.next_page_token).unwrap();
    assert_eq!((titles(&first), titles(&second), &*second.next_page_token), (vec!["Green Tea"], vec!["tea"], ""));
    assert_eq!([first.chats[0].role(), second.chats[0].role()], [Role::Owner, Role::Member]);
    let first = world.find("eve", "TEA", 0, "").unwrap();
    let second = world.find("eve", "TEA", 0, &first.next_page_token).unwrap();
    assert_eq!((titles(&first), titles(&second), &*second.next_page_token), (vec!["Green Tea"], vec!["tea"], ""));
    assert_eq!([first.chats[0].role(), second.chats[0].role()], [Role::Unspecified, Role::Member]);
    assert_eq!(titles(&world.find("eve", "", 2, "").unwrap()), ["coffee", "coffee"]);
}

#[test]
fn while_users_act_only_as_themselves_no_method_serves_another_caller() {
    let mut world = World::new();
    let message = world.send("ada", "x").unwrap();
    world.machine.call_as(Caller::token("root").with_role("admin"));
    world.write::<SetModeReply>("SetMode", &SetModeRequest { self_only: true }).unwrap();
    for (caller, code) in [(Caller::token("bob"), PermissionDenied), (Caller::anonymous(), Unauthenticated)] {
        world.machine.call_as(caller);
        let user_id = world.id("ada");
        let failures = [
            world.subscribe("ada", "").err(),
            world.edit("ada", &message, "y").err(),
            world.delete("ada", &message).err(),
            world.mark("ada", &message).err(),
            world.leave("ada").err(),
            world.set_role("ada", "bob", Role::Owner).err(),
            world.set_role("", "bob", Role::Owner).err(),
            world.remove("ada", "eve", true).err(),
            world.set_rules("ada", Rules::default()).err(),
            world.remind("ada", "x", 1, 0).err(),
            world
                .change("DeleteReminder", &DeleteReminderRequest { user_id: world.id("ada"), reminder_id: some_id() })
                .err(),
            world.read::<GetRemindersReply>("GetReminders", &GetRemindersRequest { user_id }).err(),
            world.read::<GetUserReply>("GetUser", &GetUserRequest { name: "ada".into(), ..Default::default() }).err(),
            world.chats("ada", 0, "").err(),
            world.find("ada", "", 0, "").err(),
            world.newest("ada", 0, "").err(),
        ];
        assert_eq!(failures.map(|failure| failure.map(|failure| failure.code)), [Some(code); 16]);
    }
    let by_id = GetUserRequest { user_id: world.id("ada"), ..Default::default() };
    refused(world.read::<GetUserReply>("GetUser", &by_id), Unauthenticated, "call with a token");
    for (is_public, found) in [(true, vec!["tea"]), (false, vec![])] {
        world.machine.call_as(Caller::token("ada"));
        world.set_rules("ada", Rules { is_public, ..Default::default() }).unwrap();
        world.machine.call_as(Caller::token("zed"));
        assert_eq!(titles(&world.find("zed", "", 0, "").unwrap()), found);
    }
}

/// The tables of an earlier version of the chat. Schema 2 has no roles.
pub struct Older<const SCHEMA: u32>;

impl<const SCHEMA: u32> Module for Older<SCHEMA> {
    const NAME: &'static str = "chat";
    const VERSION: &'static str = "older";
    const SCHEMA: u32 = SCHEMA;
    const SERVICE: &'static [u8] = &[];

    fn init(store: &dyn Store, context: &Context, from: Option<u32>) -> Result<(), Failure> {
        telegraft_guest::migrate(
            "chat",
            &telegraft_guest::Command::new(store, context),
            from,
            &MIGRATIONS[..SCHEMA as usize],
        )
    }

    fn apply(_: &dyn Store, _: &Context, method: &str, _: &[u8]) -> Result<Vec<u8>, Failure> {
        Err(Failure::unimplemented(method))
    }

    fn query(_: &dyn Store, _: &Context, method: &str, _: &[u8]) -> Result<Vec<u8>, Failure> {
        Err(Failure::unimplemented(method))
    }
}

#[test]
fn messages_survive_a_downgrade_which_leaves_no_alarm_and_an_admin_gives_an_old_chat_its_owner() {
    let mut world = World::new();
    world.set_rules("ada", Rules { expire_after_us: SECOND_US, ..Default::default() }).unwrap();
    let message = world.send("ada", "kept").unwrap();
    world.remind("ada", "x", SECOND_US, 0).unwrap();
    let older = world.machine.downgrade::<Older<2>>().unwrap();
    assert!(older.alarms().is_empty());
    world.machine = older.upgrade().unwrap();
    assert!(world.edit("ada", &message, "edited").unwrap());
    assert_eq!((world.contents(), world.roles()), (vec!["edited".into()], vec![Role::Member; 3]));
    world.machine.call_as(Caller::token("root").with_role("admin"));
    assert!(world.set_role("", "bob", Role::Owner).unwrap());
    assert_eq!(world.roles(), [Role::Member, Role::Owner, Role::Member]);
}

#[test]
fn a_downgrade_to_schema_3_keeps_messages_roles_and_alarms() {
    let mut world = World::new();
    world.send("ada", "kept").unwrap();
    world.remind("ada", "x", SECOND_US, 0).unwrap();
    let roles = world.roles();
    world.machine = world.machine.downgrade::<Older<3>>().unwrap().upgrade().unwrap();
    assert_eq!((world.contents(), world.roles(), world.machine.alarms().len()), (vec!["kept".into()], roles, 1));
}

#[test]
fn a_subscription_that_is_checked_again_has_its_own_caller() {
    let mut world = World::new();
    let subscribers = ["ada", "bob"].map(|name| {
        world.machine.call_as(Caller::token("ada").with_role("impersonator"));
        world.subscribe(name, "").unwrap()
    });
    world.machine.call_as(Caller::token("root").with_role("admin"));
    world.write::<SetModeReply>("SetMode", &SetModeRequest { self_only: true }).unwrap();
    let chat = world.chat.clone();
    let recheck = |cx: &telegraft_guest::Command<'_>| {
        ChatService::SUBSCRIBE.recheck(cx, &chat);
        Ok(())
    };
    world.machine.command(recheck).unwrap();
    world.machine.call_as(Caller::token("ada"));
    world.send("ada", "hello").unwrap();
    let told = subscribers.map(|mut one| (world.heard(&mut one).len(), one.failure().map(|failure| failure.code)));
    assert_eq!(told, [(1, None), (0, Some(PermissionDenied))]);
}
