//! What subscribers and webhooks name: positions, topics and URLs; and the topics that a module selects, with its
//! events. Also the names of the files in an archive. The first line of an input is read as each text, and the rest as
//! the messages.
#![no_main]

use libfuzzer_sys::fuzz_target;
use prost::Message as _;
use telegraft_machine::{EntryEvents, Position, Subscription};
use telegraft_object_store::names::{SegmentFile, StoredBackup};
use telegraft_proto::{internal::StoredEvents, v1::TopicSelection};
use telegraft_server::webhook_urls;

fuzz_target!(|input: &[u8]| {
    let (line, rest) = input.split_at(input.iter().position(|byte| *byte == b'\n').map_or(input.len(), |at| at + 1));
    let text = String::from_utf8_lossy(line);
    let text = text.trim_end_matches('\n');
    let _ = (
        StoredBackup::from_name(text).map(|kept| kept.name()),
        SegmentFile::from_name(text).map(|segment| segment.name()),
    );
    if let Ok((url, _)) = webhook_urls(text) {
        assert!(url.starts_with("http://") || url.starts_with("https://"), "{url}");
    }
    let Ok(after) = text.parse::<Position>() else { return };
    assert_eq!(after.to_string().parse(), Ok(after));

    let selection = TopicSelection::decode(rest).unwrap_or_default();
    let events = StoredEvents::decode(rest).unwrap_or_default().events;
    let of_topics = Subscription::of_topics(selection.topics.clone(), selection.prefixes.clone(), after);
    for mut subscription in [of_topics, Subscription::of_method("m", selection, after.complete_through())] {
        let mut newest = subscription.position();
        for index in [after.index, after.index, after.index.saturating_add(1)] {
            subscription.advance(&EntryEvents { index, time_us: 0, events: events.clone() }, |position, _| {
                assert!(position > newest, "an event is delivered twice, or out of order");
                newest = position;
            });
        }
    }
});
