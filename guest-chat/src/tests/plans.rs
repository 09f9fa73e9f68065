//! Tests that the reads of the chat use their keys, in both layouts of the table `messages`.

use telegraft_guest::{TestMachine, params};

use super::live::Older;
use crate::{Chat, lookup, messages, queries};

/// A machine of each layout, with the names that plans have for the key of its messages: if a statement reads only the
/// key, and if it reads the row.
fn layouts() -> [(TestMachine<Chat>, [&'static str; 2]); 2] {
    let mut older = TestMachine::<Older<3>>::new();
    older.command(|cx| Ok(cx.execute("INSERT INTO messages VALUES (x'', 1, 1, x'', x'', '')", params![])?)).unwrap();
    [
        (TestMachine::new(), ["COVERING INDEX messages_by_chat", "INDEX messages_by_chat"]),
        (older.upgrade().unwrap(), ["PRIMARY KEY"; 2]),
    ]
}

#[test]
fn the_messages_of_a_user_are_chosen_by_their_keys() {
    for (machine, [key, row]) in layouts() {
        for (sql, beyond) in [(queries::OLDEST_OF_MY_CHATS, ">"), (queries::NEWEST_OF_MY_CHATS, "<")] {
            let plan = machine.store().plan(sql).unwrap();
            assert!(plan.iter().all(|step| !step.starts_with("SCAN") || step == "SCAN page"), "{plan:?}");
            for step in [
                "SEARCH members USING PRIMARY KEY (user=?)".to_owned(),
                format!("SEARCH messages USING {key} (chat=? AND (time_us,entry){beyond}(?,?))"),
                format!("SEARCH m USING {row} (chat=? AND time_us=? AND entry=?)"),
            ] {
                assert!(plan.contains(&step), "{plan:?}");
            }
        }
    }
}

#[test]
fn listings_use_their_keys() {
    for (machine, [_, row]) in layouts() {
        for (sql, first) in [
            (queries::MEMBERS_BY_NAME, "SEARCH members USING COVERING INDEX members_by_name (chat=? AND name>?)"),
            (queries::NEWEST_OF_CHAT, &format!("SEARCH m USING {row} (chat=? AND (time_us,entry)<(?,?))")),
            (messages::BY_ID, &format!("SEARCH messages USING {row} (chat=? AND time_us=?)")),
            (lookup::MY_CHATS, "SEARCH members USING PRIMARY KEY (user=? AND chat<?)"),
            (lookup::ALL_CHATS, "SEARCH chats USING PRIMARY KEY (id<?)"),
            (lookup::PUBLIC_CHATS, "SEARCH rules USING INDEX public_chats (chat<?)"),
        ] {
            let plan = machine.store().plan(sql).unwrap();
            assert_eq!(plan[0], first, "{plan:?}");
            // Unread messages are counted by a scan of the newest ones.
            let is_slow =
                |step: &String| step.contains("TEMP B-TREE") || step.starts_with("SCAN") && step != "SCAN newest";
            assert!(!plan.iter().any(is_slow), "{plan:?}");
        }
    }
}
