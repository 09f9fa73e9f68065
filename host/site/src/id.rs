//! Finds a request's id in a JSON body. It skips all else, because a parsed body would take many times its size.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, Visitor};

/// Reads the id under this key of an object. Without a key, it reads an id: an integer, or a text that is not empty.
pub(crate) struct FieldOf<'k>(pub Option<&'k str>);

impl<'de> DeserializeSeed<'de> for FieldOf<'_> {
    type Value = Option<String>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        if self.0.is_some() { json.deserialize_map(self) } else { json.deserialize_any(self) }
    }
}

impl<'de> Visitor<'de> for FieldOf<'_> {
    type Value = Option<String>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an id")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut id = None;
        while let Some(key) = object.next_key::<String>()? {
            match self.0 == Some(&key) {
                true => id = object.next_value_seed(FieldOf(None))?,
                false => _ = object.next_value::<IgnoredAny>()?,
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
            |body: &str| FieldOf(Some("id")).deserialize(&mut serde_json::Deserializer::from_str(body)).ok().flatten();
        assert_eq!(id(r#"{"data": [{"id": "inner"}], "\u0069d": "outer"}"#).as_deref(), Some("outer"));
        assert_eq!(id(r#"{"id": -7}"#).as_deref(), Some("-7"));
        for body in
            [r#"{"id": ""}"#, r#"{"id": 1.5}"#, r#"{"id": {"id": 1}}"#, r#"{"a": {"id": 1}}"#, "7", r#"{"id": 1"#]
        {
            assert_eq!(id(body), None, "{body}");
        }
    }
}
