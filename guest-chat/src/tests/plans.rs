//! Tests that the reads of the chat use their keys.

use telegraft_guest::TestMachine;

use crate::{Chat, lookup, messages, queries};

#[test]
fn listings_use_their_keys() {
    let machine = TestMachine::<Chat>::new();
    for (sql, beyond) in [(queries::OLDEST_OF_MY_CHATS, ">"), (queries::NEWEST_OF_MY_CHATS, "<")] {
        let messages = machine.store().plan(sql).unwrap().join("\n");
        assert!(!messages.contains("SCAN"), "{messages}");
        assert!(messages.contains("SEARCH members USING PRIMARY KEY (user=?)"), "{messages}");
        assert!(messages.contains("SEARCH m USING PRIMARY KEY (chat=? AND time_us=? AND entry=?)"), "{messages}");
        let first = format!("SEARCH messages USING PRIMARY KEY (chat=? AND (time_us,entry){beyond}(?,?))");
        assert!(messages.contains(&first), "{messages}");
    }
    for (sql, first) in [
        (queries::MEMBERS_BY_NAME, "SEARCH members USING COVERING INDEX members_by_name (chat=? AND name>?)"),
        (queries::NEWEST_OF_CHAT, "SEARCH m USING PRIMARY KEY (chat=? AND (time_us,entry)<(?,?))"),
        (messages::BY_ID, "SEARCH messages USING PRIMARY KEY (chat=? AND time_us=?)"),
        (lookup::MY_CHATS, "SEARCH members USING PRIMARY KEY (user=? AND chat<?)"),
        (lookup::ALL_CHATS, "SEARCH chats USING PRIMARY KEY (id<?)"),
        (lookup::PUBLIC_CHATS, "SEARCH rules USING INDEX public_chats (chat<?)"),
    ] {
        let plan = machine.store().plan(sql).unwrap();
        assert_eq!(plan[0], first, "{plan:?}");
        // Unread messages are counted by a scan of the newest ones.
        let is_slow = |step: &String| step.contains("TEMP B-TREE") || step.starts_with("SCAN") && step != "SCAN newest";
        assert!(!plan.iter().any(is_slow), "{plan:?}");
    }
}
