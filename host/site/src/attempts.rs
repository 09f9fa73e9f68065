//! Digests the content of a request without the fields that its sender changes with each attempt: a count of the
//! attempts, and the time of sending. Two attempts of one request then have the same digest.
//!
//! Such fields are recognized by their names. The lists of names are narrow on purpose: a retry that is not recognized
//! only gets an error, whereas a different request that is mistaken for a retry is lost. Machines keep these digests in
//! receipts for weeks, so the lists must not change. Different lists would need a new field in the receipts.

use std::fmt;

use ring::digest::{Context, SHA256};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// The name of a counter has one of these words.
const COUNTER_WORDS: [&str; 7] = ["attempt", "attempts", "retry", "retries", "try", "tries", "redelivery"];
/// All other words in the name of a counter are among these.
const COUNTER_QUALIFIERS: [&str; 8] = ["count", "current", "delivery", "is", "num", "number", "webhook", "x"];
/// The names of the time at which an attempt was sent.
const SENDING_TIMES: [&[&str]; 3] = [&["sent", "at"], &["timestamp"], &["webhook", "timestamp"]];
/// Maximum length of a name that is split into words, in bytes. A longer name is never a field of an attempt.
const NAME_BYTES_MAX: usize = 32;
const DIGEST_BYTES: usize = 16;

/// What stays the same in all attempts of a request.
pub(crate) struct StableContent {
    /// A digest of the query and the body, without the fields of an attempt.
    pub digest: Vec<u8>,
    /// Whether one of the omitted fields counts the attempts, and is not zero or false. Without such a field, the
    /// omitted time of sending may well be real content.
    pub counts_attempts: bool,
}

impl StableContent {
    /// Reads a request. A body that is not JSON counts as a whole.
    pub fn from_request(raw_query: &str, body: &[u8]) -> Self {
        let mut hasher = ContentHasher { context: Context::new(&SHA256), counts_attempts: false };
        for (name, value) in form_urlencoded::parse(raw_query.as_bytes()) {
            if !hasher.skips_field(&name, is_zero(&value)) {
                hasher.add(b'?', name.as_bytes());
                hasher.add(b'=', value.as_bytes());
            }
        }
        let after_query = hasher.clone();
        let mut json = serde_json::Deserializer::from_slice(body);
        let parsed = JsonValue { hasher: &mut hasher, key: None }.deserialize(&mut json).and_then(|()| json.end());
        if parsed.is_err() {
            hasher = after_query;
            hasher.add(b'b', body);
        }
        let digest = hasher.context.finish().as_ref().iter().copied().take(DIGEST_BYTES).collect();
        Self { digest, counts_attempts: hasher.counts_attempts }
    }
}

/// Whether a field or a header with this name counts a sender's attempts.
pub(crate) fn is_counter(name: &str) -> bool {
    has_counter_words(&words_of(name))
}

/// Whether the value of a counter says that there was no earlier attempt.
pub(crate) fn is_zero(value: &str) -> bool {
    ["", "0", "false"].iter().any(|zero| value.eq_ignore_ascii_case(zero))
}

fn has_counter_words(words: &[String]) -> bool {
    let is_counter_word = |word: &String| COUNTER_WORDS.contains(&word.as_str());
    words.iter().any(is_counter_word)
        && words.iter().all(|word| is_counter_word(word) || COUNTER_QUALIFIERS.contains(&word.as_str()))
}

/// Splits `retry_count`, `retry-count` or `retryCount` into words in lowercase.
fn words_of(name: &str) -> Vec<String> {
    if name.len() > NAME_BYTES_MAX {
        return Vec::new();
    }
    let mut spaced = String::new();
    let mut follows_lowercase = false;
    for letter in name.chars() {
        if follows_lowercase && letter.is_ascii_uppercase() {
            spaced.push('_');
        }
        spaced.push(letter.to_ascii_lowercase());
        follows_lowercase = letter.is_ascii_lowercase();
    }
    spaced.split(['_', '-']).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

#[derive(Clone)]
struct ContentHasher {
    context: Context,
    counts_attempts: bool,
}

impl ContentHasher {
    /// Adds a part with its kind and its length, so that no two lists of parts give the same bytes.
    fn add(&mut self, kind: u8, bytes: &[u8]) {
        self.context.update(&[kind]);
        self.context.update(&(bytes.len() as u64).to_le_bytes());
        self.context.update(bytes);
    }

    /// Whether the field with this name belongs to a single attempt, and so is left out of the digest.
    ///
    /// Also sets `counts_attempts` for a counter, unless it `is_zero`. If two requests both say that they are not a
    /// retry, and their times differ, they are different requests.
    fn skips_field(&mut self, name: &str, is_zero: bool) -> bool {
        let words = words_of(name);
        if has_counter_words(&words) {
            self.counts_attempts |= !is_zero;
            return true;
        }
        SENDING_TIMES.iter().any(|time| words == *time)
    }
}

/// Hashes a JSON value while it is read, because a parsed body would take many times its size.
struct JsonValue<'a> {
    hasher: &'a mut ContentHasher,
    /// The value's key, if it is in an object.
    key: Option<&'a str>,
}

impl JsonValue<'_> {
    /// Hashes a scalar with its key, unless it is the field of an attempt. An object under such a name is always
    /// content.
    fn add_scalar(mut self, kind: u8, bytes: &[u8]) {
        // The bytes of the number zero, of `false` and of `null` are all zero.
        let is_zero = match kind {
            b's' => str::from_utf8(bytes).is_ok_and(is_zero),
            _ => bytes.iter().all(|byte| *byte == 0),
        };
        if let Some(key) = self.key
            && self.hasher.skips_field(key, is_zero)
        {
            return;
        }
        self.add_with_key(kind, bytes);
    }

    fn add_with_key(&mut self, kind: u8, bytes: &[u8]) {
        if let Some(key) = self.key {
            self.hasher.add(b':', key.as_bytes());
        }
        self.hasher.add(kind, bytes);
    }
}

impl<'de> DeserializeSeed<'de> for JsonValue<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for JsonValue<'_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut object: A) -> Result<(), A::Error> {
        self.add_with_key(b'{', &[]);
        while let Some(key) = object.next_key::<String>()? {
            object.next_value_seed(JsonValue { hasher: &mut *self.hasher, key: Some(&key) })?;
        }
        self.hasher.add(b'}', &[]);
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<(), A::Error> {
        self.add_with_key(b'[', &[]);
        while list.next_element_seed(JsonValue { hasher: &mut *self.hasher, key: None })?.is_some() {}
        self.hasher.add(b']', &[]);
        Ok(())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.add_scalar(b's', text.as_bytes());
        Ok(())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        self.add_scalar(b'i', &number.to_le_bytes());
        Ok(())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        self.add_scalar(b'u', &number.to_le_bytes());
        Ok(())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        self.add_scalar(b'f', &number.to_le_bytes());
        Ok(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.add_scalar(b't', &[u8::from(value)]);
        Ok(())
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.add_scalar(b'n', &[]);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest_of(body: &str) -> Vec<u8> {
        StableContent::from_request("", body.as_bytes()).digest
    }

    #[test]
    fn only_the_names_of_counters_are_recognized() {
        for name in ["attempt", "attemptNumber", "RETRY_COUNT", "x-delivery-attempt", "isRedelivery", "num_retries"] {
            assert!(is_counter(name), "{name}");
        }
        for name in ["", "count", "delivery", "max_retries", "payment_attempts", "attempt_id", "entry", "country"] {
            assert!(!is_counter(name), "{name}");
        }
    }

    #[test]
    fn the_fields_of_an_attempt_are_left_out_at_any_depth() {
        let first = digest_of(r#"{"id": 1, "meta": {}, "items": [1, 2]}"#);
        for retry in [
            r#"{"attempt": 2, "id": 1, "meta": {}, "items": [1, 2]}"#,
            r#"{"id":1,"meta":{"isRetry":true,"sent_at":"noon"},"items":[1,2]}"#,
        ] {
            let content = StableContent::from_request("", retry.as_bytes());
            assert_eq!(content.digest, first, "{retry}");
            assert!(content.counts_attempts, "{retry}");
        }
        assert!(!StableContent::from_request("", br#"{"timestamp": 5}"#).counts_attempts);
    }

    #[test]
    fn a_request_that_says_that_it_is_no_retry_counts_no_attempts() {
        for (value, expected) in [("false", false), ("0", false), ("null", false), ("\"0\"", false), ("1", true)] {
            let body = format!(r#"{{"retry": {value}, "timestamp": 5}}"#);
            assert_eq!(StableContent::from_request("", body.as_bytes()).counts_attempts, expected, "{body}");
        }
        assert!(!StableContent::from_request("retry=false", b"").counts_attempts);
    }

    #[test]
    fn any_other_difference_changes_the_digest() {
        let bodies = [
            r#"{"attempt": 1, "a": 1}"#,
            r#"{"attempt": 1, "a": 2}"#,
            r#"{"attempt": 1, "a": "1"}"#,
            r#"{"attempt": 1, "a": [1]}"#,
            r#"{"attempt": 1, "a": null}"#,
            r#"{"attempt": 1, "b": 1}"#,
            r#"{"attempt": {"score": 1}, "a": 1}"#,
            r#"{"attempt": {"score": 2}, "a": 1}"#,
            r#"{"attempt": 1, "a": 1} and more"#,
            r#"{"attempt": 2, "a": 1} and more"#,
        ];
        let digests: std::collections::BTreeSet<_> = bodies.into_iter().map(digest_of).collect();
        assert_eq!(digests.len(), bodies.len());
    }

    #[test]
    fn a_query_may_count_the_attempts_of_any_body() {
        let first = StableContent::from_request("shop=red", b"plain text");
        let retry = StableContent::from_request("shop=red&attempt=2", b"plain text");
        assert!(retry.counts_attempts);
        assert_eq!(retry.digest, first.digest);
        assert_ne!(StableContent::from_request("shop=blue&attempt=2", b"plain text").digest, first.digest);
    }

    #[test]
    fn a_deeply_nested_body_counts_as_a_whole() {
        let nested = |attempt: u32| format!(r#"{{"attempt": {attempt}, "a": {}"#, "[".repeat(100_000));
        assert_ne!(digest_of(&nested(1)), digest_of(&nested(2)));
    }

    #[test]
    fn the_digest_is_the_one_that_receipts_have() {
        let content =
            StableContent::from_request("a=b", br#"{"id": "c", "attempt": 1, "list": [7, -7, 0.5, true, null]}"#);
        assert_eq!(crate::hex(&content.digest), "e65d6f9ac3d725031201e8304e50013b");
    }
}
