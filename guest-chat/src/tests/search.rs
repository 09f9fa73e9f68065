//! Tests the text index of messages.

use std::time::Duration;

use telegraft_guest::{FailureCode, TestMachine};

use super::refused;
use crate::{Chat, proto::*};

#[test]
fn older_messages_are_indexed_in_steps_and_the_index_can_be_dropped() {
    let mut machine = TestMachine::<Chat>::new();
    let user: CreateUserReply =
        machine.apply("chat.v1.Chat/CreateUser", &CreateUserRequest { name: "ada".into() }).unwrap();
    let user_id = user.user_id;
    let title = "tea".into();
    let chat: CreateChatReply =
        machine.apply("chat.v1.Chat/CreateChat", &CreateChatRequest { creator_id: user_id.clone(), title }).unwrap();
    for number in 0..300 {
        let request = SendMessageRequest {
            user_id: user_id.clone(),
            chat_id: chat.chat_id.clone(),
            content: format!("Thé no. {number}"),
        };
        machine.apply::<SendMessageReply>("chat.v1.Chat/SendMessage", &request).unwrap();
    }
    let set = |machine: &mut TestMachine<Chat>, indexed| {
        machine.apply::<Done>("chat.v1.Chat/SetSearch", &SetSearchRequest { indexed }).unwrap().changed
    };
    let find = |machine: &TestMachine<Chat>, text: &str, phrase| {
        let request = FindMessagesRequest { user_id: user_id.clone(), text: text.into(), phrase, limit: 0 };
        machine.query::<FindMessagesReply>("chat.v1.Chat/FindMessages", &request).map(|reply| reply.messages.len())
    };
    assert!(set(&mut machine, true) && !set(&mut machine, true));
    machine.advance(Duration::from_secs(1));
    assert!(machine.alarms().is_empty());
    let found = [("the 29", false), ("no 29", true), ("29 no", true), ("the", false)]
        .map(|(text, phrase)| find(&machine, text, phrase).unwrap());
    assert_eq!(found, [11, 1, 0, 20]);
    refused(find(&machine, &"a".repeat(257), false), FailureCode::InvalidArgument, "257 bytes");
    assert!(set(&mut machine, false) && !set(&mut machine, false));
    refused(find(&machine, "the", false), FailureCode::FailedPrecondition, "SetSearch");
}
