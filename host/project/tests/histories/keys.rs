//! Finds the keys of a project's file, by noting what its types ask of a deserializer.

use std::{cell::RefCell, collections::BTreeSet, iter::once};

use serde::{
    Deserialize as _, Deserializer,
    de::{
        IntoDeserializer, Visitor,
        value::{BorrowedStrDeserializer, Error, MapDeserializer, SeqDeserializer},
    },
};
use telegraft_project::file::{Destination, Keys};

// An untagged enum hides its fields from a deserializer. With a new one, this does not compile: give it values in
// `author.rs`.
const _: fn(Destination) = |(Destination::Public(_) | Destination::Within { pattern: _, networks: _ })| ();

/// The paths of all keys that have a value, such as `machines.*.quota`.
pub fn all() -> Vec<String> {
    let found = RefCell::default();
    Keys::deserialize(Probe { path: String::new(), found: &found }).unwrap();
    let found = found.into_inner();
    let is_table = |path: &str| found.iter().any(|other| other.starts_with(&format!("{path}.")));
    found.iter().filter(|path| !is_table(path)).map(|path| path[1..].to_owned()).collect()
}

/// Whether a path in a file is one of this key.
pub fn matches(key: &str, path: &str) -> bool {
    key.split('.').zip(path.split('.')).all(|(key, part)| key == "*" || key == part)
}

struct Probe<'a> {
    path: String,
    found: &'a RefCell<BTreeSet<String>>,
}

impl Probe<'_> {
    fn below(&self, key: &str) -> Self {
        // The fields of `Spanned` begin with `$`.
        let path = if key.starts_with('$') { self.path.clone() } else { format!("{}.{key}", self.path) };
        self.found.borrow_mut().insert(path.clone());
        Self { path, found: self.found }
    }
}

impl IntoDeserializer<'_> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str("text")
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(true)
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u32(1)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(1)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(once(self)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(MapDeserializer::new(once((self.below("*"), self.below("*")))))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let fields = fields.iter().map(|field| (BorrowedStrDeserializer::<Error>::new(field), self.below(field)));
        visitor.visit_map(MapDeserializer::new(fields))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 f32 f64 char str string bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct enum
        identifier ignored_any
    }
}
