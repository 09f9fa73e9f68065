//! The reach of a statement: the length of the longest value that it may use, which decides the weight of its steps.
//!
//! A step of SQLite's virtual machine may copy, compare, parse or convert a value of the maximum length, so a count of
//! steps alone says little about time. Statements therefore run within a **reach**: the length in bytes of the longest
//! value that they can read, make or write. SQLite's own limit on the length of values enforces it. The smallest reach
//! is 2 KiB, and a step costs one for each 2 KiB of reach. A statement begins with the smallest reach that its
//! parameters and its text allow; if it meets a longer value, it is undone, and begins again with the next reach. All of this depends
//! only on values, so it is the same on every replica.
//!
//! A reach also covers every literal in the schema: SQLite formats default values within the limit,
//! and treats one that exceeds it as out of memory; and it checks the length of a literal only when
//! a statement is first run.

/// The smallest reach, in bytes, and the bytes that one step pays for. Decides results.
///
/// SQLite takes up to 4 ns for each byte of a text that it reads as a number, so a step takes at most about 8 µs.
pub(crate) const REACH_MIN: i32 = 2 << 10;

/// The ratio of each reach to the previous one.
const REACH_FACTOR: i32 = 4;

/// The smallest reach for values of this length, at most `max`.
pub(crate) fn reach(bytes: usize, max: i32) -> i32 {
    let mut reach = REACH_MIN.min(max);
    while usize::try_from(reach).is_ok_and(|reach| reach < bytes) && reach < max {
        reach = next(reach, max);
    }
    reach
}

/// The next larger reach, at most `max`.
pub(crate) fn next(reach: i32, max: i32) -> i32 {
    reach.saturating_mul(REACH_FACTOR).min(max)
}

/// The weight of a VM step within this reach.
pub(crate) fn weight(reach: i32) -> i64 {
    (i64::from(reach) + i64::from(REACH_MIN) - 1) / i64::from(REACH_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reach_is_a_power_of_four_of_the_smallest_or_the_longest_value() {
        let max = 1 << 20;
        let found: Vec<i32> =
            [0, 2 << 10, (2 << 10) + 1, 300_000, 2 << 20].map(|bytes| reach(bytes, max)).into_iter().collect();
        assert_eq!(found, [2 << 10, 2 << 10, 8 << 10, 512 << 10, 1 << 20]);
        assert_eq!(reach(120_000, 300_000), 128 << 10);
        assert_eq!(reach(290_000, 300_000), 300_000);
        assert_eq!(next(128 << 10, 300_000), 300_000);
        assert_eq!([2 << 10, 8 << 10, 300_000].map(weight), [1, 4, 147]);
    }
}
