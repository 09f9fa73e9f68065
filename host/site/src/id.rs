//! The ids of requests: their digests, and how they are found in a JSON body. The rest of that body is skipped instead
//! of parsed, because a parsed body would take many times its size.

use std::fmt;

use ring::digest::{Context, SHA256};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, Visitor};

/// A digest of 16 bytes of a list. Each part is hashed with its length, so that different lists give different digests.
pub(crate) fn digest(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut digest = Context::new(&SHA256);
    for part in parts {
        digest.update(&(part.as_ref().len() as u64).to_le_bytes());
        digest.update(part.as_ref());
    }
    digest.finish().as_ref().iter().copied().take(16).collect()
}

/// A digest of 4 bytes, for a value that is compared with only a few others.
pub(crate) fn fingerprint(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> u32 {
    digest(parts).first_chunk().copied().map_or(0, u32::from_le_bytes)
}

/// Reads the id under this key of an object. Without a key, it reads an id: an integer, or a text that is not empty.
pub(crate) struct IdReader<'k>(pub Option<&'k str>);

impl<'de> DeserializeSeed<'de> for IdReader<'_> {
    type Value = Option<String>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        if self.0.is_some() { json.deserialize_map(self) } else { json.deserialize_any(self) }
    }
}

impl<'de> Visitor<'de> for IdReader<'_> {
    type Value = Option<String>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an id")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut id = None;
        while let Some(key) = object.next_key::<String>()? {
            if self.0 == Some(&key) {
                id = object.next_value_seed(IdReader(None))?
            } else {
                _ = object.next_value::<IgnoredAny>()?
            }
        }
        Ok(id)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok((!text.is_empty()).then(|| text.to_owned()))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Self::Value, E> {
        Ok(Some(number.to_string()))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Self::Value, E> {
        Ok(Some(number.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_text_or_an_integer_at_the_top_is_an_id() {
        let id =
            |body: &str| IdReader(Some("id")).deserialize(&mut serde_json::Deserializer::from_str(body)).ok().flatten();
        assert_eq!(id(r#"{"data": [{"id": "inner"}], "\u0069d": "outer"}"#).as_deref(), Some("outer"));
        assert_eq!(id(r#"{"id": -7}"#).as_deref(), Some("-7"));
        for body in
            [r#"{"id": ""}"#, r#"{"id": 1.5}"#, r#"{"id": {"id": 1}}"#, r#"{"a": {"id": 1}}"#, "7", r#"{"id": 1"#]
        {
            assert_eq!(id(body), None, "{body}");
        }
    }
}
