//! The newest items of an endless series, of which readers remember their positions.

use std::collections::VecDeque;

/// At most `MAX` items. A full ring allocates nothing.
pub struct Ring<T, const MAX: usize> {
    items: VecDeque<T>,
    /// Number of items that were removed from the front.
    removed: u64,
}

/// The items that a reader gets at once.
pub struct Page<T> {
    /// The items, the oldest first.
    pub items: Vec<T>,
    /// The position after them.
    pub next: u64,
    /// Whether further items follow.
    pub has_more: bool,
    /// Number of items after the reader's position that were removed.
    pub lost: u64,
}

impl<T> Page<T> {
    /// Copies at most `limit` of `items`, beginning at the reader's `position`. Positions count from the start of the
    /// whole series, of which the first `removed` items are no longer in `items`.
    pub fn from_items<I>(
        items: &VecDeque<I>,
        removed: u64,
        position: u64,
        limit: usize,
        copy: impl Fn(&I) -> T,
    ) -> Self {
        let start = usize::try_from(position.saturating_sub(removed)).unwrap_or(usize::MAX).min(items.len());
        let end = start.saturating_add(limit).min(items.len());
        Self {
            items: items.range(start..end).map(copy).collect(),
            next: removed + end as u64,
            has_more: end < items.len(),
            lost: removed.saturating_sub(position),
        }
    }
}

impl<T: Clone, const MAX: usize> Ring<T, MAX> {
    /// Creates a ring without items, and without memory for them.
    #[expect(clippy::new_without_default, reason = "most rings are static")]
    pub const fn new() -> Self {
        Self { items: VecDeque::new(), removed: 0 }
    }

    /// Adds an item, and removes the oldest one if there is no room.
    pub fn push(&mut self, item: T) {
        if self.items.len() == MAX {
            self.items.pop_front();
            self.removed += 1;
        }
        self.items.push_back(item);
    }

    /// All items, the oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.items.iter()
    }

    /// At most `limit` items after `position`.
    pub fn after(&self, position: u64, limit: usize) -> Page<T> {
        Page::from_items(&self.items, self.removed, position, limit, T::clone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_each_item_once_or_hears_that_it_is_lost() {
        let mut ring = Ring::<u32, 4>::new();
        (0..10).for_each(|item| ring.push(item));
        let after = |position| {
            let Page { items, next, has_more, lost } = ring.after(position, 3);
            (items, next, has_more, lost)
        };
        assert_eq!(after(2), (vec![6, 7, 8], 9, true, 4));
        assert_eq!(after(9), (vec![9], 10, false, 0));
        assert_eq!(after(u64::MAX), (vec![], 10, false, 0));
    }
}
