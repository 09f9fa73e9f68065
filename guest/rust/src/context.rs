//! Creates ids (UUIDv7) from the log entry, instead of a clock and a random source.
//!
//! The format of an id (RFC 9562, section 5.7), most significant bit first:
//!
//! | bits | |
//! |---|---|
//! | 48 | Unix time in milliseconds |
//! | 4 | version, 7 |
//! | 12 | the rest of the time, in 4,096ths of a millisecond (section 6.2, method 3) |
//! | 2 | variant, binary 10 |
//! | 5 | the length *n*, in bits, of the id's number within the entry |
//! | *n* | that number, which keeps the ids of an entry distinct and in order |
//! | 57 − *n* | random bits of this id alone |

use uuid::Uuid;

use crate::{Context, Failure, Random};

/// The bits of an id that its number and its random bits share.
const SHARED_BITS: u32 = 57;

/// The highest number of an id: its length must fit into 5 bits.
const NUMBER_MAX: u64 = (1 << 31) - 1;

impl Context {
    /// The ids for this entry. Equal contexts give equal ids, so create one sequence per call, and take all ids from
    /// it. Handlers get no context: their `Command::new_id` keeps that sequence.
    pub fn ids(&self) -> Ids {
        let milliseconds = (self.time_us / 1_000) & ((1 << 48) - 1);
        let fraction = (self.time_us % 1_000) * 4_096 / 1_000;
        Ids {
            head: (milliseconds << 16) | (7 << 12) | fraction,
            number: 0,
            random: Random::new(self, Random::STREAM_OF_IDS),
        }
    }
}

/// The ids of one entry. All are different and ascending, and none reveals another.
pub struct Ids {
    head: u64,
    /// The number of the next id.
    number: u64,
    random: Random,
}

impl Ids {
    /// The next id.
    pub fn draw(&mut self) -> Uuid {
        let number = self.number.min(NUMBER_MAX);
        self.number += 1;
        let length = u64::BITS - number.leading_zeros();
        let random_bits = SHARED_BITS - length;
        let order = (u64::from(length) << SHARED_BITS) | (number << random_bits);
        Uuid::from_u64_pair(self.head, (1 << 63) | order | (self.random.draw() >> (u64::BITS - random_bits)))
    }
}

/// Parses an id in the form that clients send: the 36 characters of RFC 9562, upper or lower case.
/// `field` is its name in the error.
///
/// # Errors
///
/// INVALID_ARGUMENT for any other text, including the empty string.
pub fn parse_id(field: &str, text: &str) -> Result<Uuid, Failure> {
    // The parser would also accept braces, a URN, and 32 digits without hyphens.
    if text.len() == 36
        && let Ok(id) = Uuid::try_parse(text)
    {
        return Ok(id);
    }
    Err(Failure::invalid_argument(match text {
        "" => format!("{field} is empty: it must be an id as the service returns them"),
        _ => format!("{field} is not an id: it must have 36 characters, as in 01890a5d-ac96-774b-bcce-b302099a8057"),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context(time_us: u64, entropy: (u64, u64)) -> Context {
        Context { index: 7, time_us, entropy, caller: None }
    }

    #[test]
    fn an_id_is_a_uuid_of_version_7_with_the_time_of_the_entry() {
        let id = context(1_700_000_000_123_456, (u64::MAX, u64::MAX)).ids().draw();
        let read = Uuid::try_parse(&id.to_string()).unwrap();
        assert_eq!(read.get_version_num(), 7);
        assert_eq!(read.get_variant(), uuid::Variant::RFC4122);
        let (seconds, nanoseconds) = read.get_timestamp().unwrap().to_unix();
        assert_eq!((seconds, nanoseconds), (1_700_000_000, 123_000_000));
    }

    #[test]
    fn ids_of_one_entry_ascend_and_none_follows_from_the_one_before() {
        let mut ids = context(1, (3, 4)).ids();
        let drawn: Vec<Uuid> = (0..1_000).map(|_| ids.draw()).collect();
        assert!(drawn.is_sorted_by(|one, next| one < next));
        let low_bits = |id: &Uuid| id.as_u128() as u32;
        let steps: std::collections::BTreeSet<u32> =
            drawn.windows(2).map(|pair| low_bits(&pair[1]).wrapping_sub(low_bits(&pair[0]))).collect();
        assert_eq!(steps.len(), 999);

        ids.number = NUMBER_MAX - 1;
        let last = [ids.draw(), ids.draw(), ids.draw()];
        assert!(last.iter().all(|id| id.get_version_num() == 7 && id.get_variant() == uuid::Variant::RFC4122));
    }

    /// The tests of the library for TypeScript expect the same ids.
    #[test]
    fn ids_have_the_documented_format() {
        let mut ids = context(1_700_000_000_123_456, (1, 2)).ids();
        assert_eq!(
            [ids.draw(), ids.draw()].map(|id| id.to_string()),
            ["018bcfe5-687b-774b-8035-92ee72c827d2", "018bcfe5-687b-774b-83d2-4cf55543ea5e"]
        );
    }

    #[test]
    fn ids_are_ordered_by_microsecond() {
        let at = |time_us, entropy| context(time_us, entropy).ids().draw();
        // Compare the largest last bits of one microsecond with the smallest of the next.
        let times = [0, 1, 2, 998, 999, 1_000, 1_001, 1_700_000_000_000_000, 1_700_000_000_000_001];
        for pair in times.windows(2) {
            for (a, b) in [(0, u64::MAX), (u64::MAX, 0), (1, 2)] {
                assert!(at(pair[0], (a, b)) < at(pair[1], (b, a)), "{pair:?}");
            }
        }
    }

    #[test]
    fn ids_depend_on_every_bit_of_the_entropy() {
        let id = |entropy| context(1_000, entropy).ids().draw();
        assert_eq!(id((1, 2)), id((1, 2)));
        for bit in 0..64 {
            assert_ne!(id((1, 2)), id((1 ^ (1 << bit), 2)));
            assert_ne!(id((1, 2)), id((1, 2 ^ (1 << bit))));
        }
    }

    #[test]
    fn only_the_form_with_36_characters_is_an_id() {
        let id = context(5, (6, 7)).ids().draw();
        assert_eq!(parse_id("user_id", &id.to_string()).unwrap(), id);
        assert_eq!(parse_id("user_id", &id.to_string().to_uppercase()).unwrap(), id);
        let malformed = id.to_string().replace('-', "_");
        for text in ["", "x", &id.simple().to_string(), &id.braced().to_string(), &id.urn().to_string(), &malformed] {
            let failure = parse_id("user_id", text).unwrap_err();
            assert_eq!(failure.code, crate::FailureCode::InvalidArgument, "{text}");
            assert!(failure.message.starts_with("user_id "), "{}", failure.message);
        }
    }
}
