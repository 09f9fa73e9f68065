//! [`Topics`]: finds the subscribers of a topic, in a time that does not depend on the number of other subscribers.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use telegraft_machine::Subscription;

/// Subscribers by topic, or by prefix.
type ByText = HashMap<Arc<str>, BTreeSet<usize>>;

/// The subscribers of one machine, by what they have selected.
#[derive(Default)]
pub struct Topics {
    exact: ByText,
    prefixes: ByText,
    /// Number of the different prefixes of each length.
    lengths: BTreeMap<usize, usize>,
}

/// The texts under which a subscriber is in the index.
#[derive(Default)]
pub struct TopicKeys {
    exact: Vec<Arc<str>>,
    prefixes: Vec<Arc<str>>,
}

impl Topics {
    /// Adds a subscriber.
    pub fn add(&mut self, id: usize, subscription: &Subscription) -> TopicKeys {
        let exact = subscription.topics().iter().map(|topic| add(&mut self.exact, topic, id)).collect();
        let prefixes = subscription.prefixes().iter().map(|prefix| {
            if !self.prefixes.contains_key(prefix.as_str()) {
                *self.lengths.entry(prefix.len()).or_default() += 1;
            }
            add(&mut self.prefixes, prefix, id)
        });
        TopicKeys { exact, prefixes: prefixes.collect() }
    }

    /// Removes a subscriber.
    pub fn remove(&mut self, id: usize, selected: &TopicKeys) {
        for topic in &selected.exact {
            remove(&mut self.exact, topic, id);
        }
        for prefix in selected.prefixes.iter().filter(|prefix| remove(&mut self.prefixes, prefix, id)) {
            match self.lengths.get_mut(&prefix.len()) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.lengths.remove(&prefix.len())),
            }
        }
    }

    /// The sets of subscribers that have selected a topic. A subscriber may be in several.
    pub fn subscriber_sets<'a>(&'a self, topic: &'a str) -> impl Iterator<Item = &'a BTreeSet<usize>> {
        let beginnings = self.lengths.range(..=topic.len()).filter_map(|(length, _)| topic.get(..*length));
        self.exact.get(topic).into_iter().chain(beginnings.filter_map(|prefix| self.prefixes.get(prefix)))
    }
}

fn add(all: &mut ByText, text: &str, id: usize) -> Arc<str> {
    let key = all.get_key_value(text).map_or_else(|| text.into(), |(key, _)| key.clone());
    all.entry(Arc::clone(&key)).or_default().insert(id);
    key
}

/// Returns whether that was the last subscriber of the text.
fn remove(all: &mut ByText, text: &str, id: usize) -> bool {
    all.get_mut(text).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) && all.remove(text).is_some()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use telegraft_machine::Position;

    use super::*;

    proptest! {
        #[test]
        fn the_index_finds_exactly_the_subscribers_that_select_a_topic(
            all in vec((vec("[aé]{0,3}", 0..3), vec("[aé]{0,3}", 0..3), any::<bool>()), 0..8),
            topic in "[aé]{1,3}",
        ) {
            let mut topics = Topics::default();
            let mut expected = BTreeSet::new();
            let mut added = Vec::new();
            for (id, (exact, prefixes, stays)) in all.into_iter().enumerate() {
                let subscription = Subscription::of_topics(exact, prefixes, Position::end_of(0));
                expected.extend((stays && subscription.selects(&topic)).then_some(id));
                added.push((id, topics.add(id, &subscription), stays));
            }
            added.iter().filter(|one| !one.2).for_each(|(id, selected, _)| topics.remove(*id, selected));
            prop_assert_eq!(topics.subscriber_sets(&topic).flatten().copied().collect::<BTreeSet<_>>(), expected);
            added.iter().filter(|one| one.2).for_each(|(id, selected, _)| topics.remove(*id, selected));
            prop_assert!(topics.exact.is_empty() && topics.prefixes.is_empty() && topics.lengths.is_empty());
        }
    }
}
