//! The meters of each gRPC method on the client port. Owns the bound on their number: a client chooses the names that
//! it calls, and a module's author those that exist.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock},
};

use arc_swap::ArcSwap;

use super::{histogram::Histogram, meters::Counter};

/// Maximum number of methods with meters of their own, including the host's. Each has about 25 series.
const METHODS_MAX: usize = 300;
/// Maximum length of such a method's name, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// The names of gRPC's status codes, by number, as dashboards for `grpc_server_handled_total` expect them.
pub const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The methods of this process.
pub static METHODS: LazyLock<Methods> = LazyLock::new(Methods::default);

/// The methods of modules, by whichever service their writes and reads come.
pub static MODULE_METHODS: LazyLock<Methods> = LazyLock::new(Methods::default);

/// Which sides of a method are streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streams {
    /// Whether the client sends a stream.
    pub client: bool,
    /// Whether the server sends a stream.
    pub server: bool,
}

impl Streams {
    /// The value of the label `grpc_type`.
    pub fn name(self) -> &'static str {
        match (self.client, self.server) {
            (false, false) => "unary",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (true, true) => "bidi_stream",
        }
    }
}

/// A method and its meters.
#[derive(Debug, Default)]
pub struct Method {
    /// The full name, such as `chat.v1.Chat/SendMessage`.
    pub name: String,
    /// Which sides are streams.
    pub streams: Streams,
    /// Number of calls that have begun.
    pub started: Counter,
    /// Number of calls that have ended, by status code.
    pub handled: [Counter; CODES.len()],
    /// Durations of the calls.
    pub time: Histogram,
}

/// The methods that have meters. Finding one takes no lock.
pub struct Methods {
    known: ArcSwap<HashMap<String, Arc<Method>>>,
    /// The meters that all methods without their own share.
    other: Arc<Method>,
}

impl Default for Methods {
    fn default() -> Self {
        Self { known: ArcSwap::default(), other: Arc::new(Method { name: "other/other".into(), ..Method::default() }) }
    }
}

impl Methods {
    /// The meters of the method `name`. A method without meters gets its own if it exists and there is room. Otherwise
    /// it is counted as `other/other`. `exists` returns the method's streams, or `None` if there is no such method.
    pub fn get(&self, name: &str, exists: impl FnOnce() -> Option<Streams>) -> Arc<Method> {
        let known = self.known.load();
        if let Some(method) = known.get(name) {
            return method.clone();
        }
        let has_room = known.len() < METHODS_MAX && name.len() <= NAME_BYTES_MAX;
        if !has_room {
            return self.other.clone();
        }
        let Some(streams) = exists() else { return self.other.clone() };
        let new = Arc::new(Method { name: name.to_owned(), streams, ..Method::default() });
        self.known.rcu(|known| {
            let mut known = HashMap::clone(known);
            if known.len() < METHODS_MAX {
                known.entry(name.to_owned()).or_insert_with(|| new.clone());
            }
            known
        });
        self.known.load().get(name).unwrap_or(&self.other).clone()
    }

    /// All methods, by name.
    pub fn all(&self) -> Vec<Arc<Method>> {
        let mut all: Vec<_> = self.known.load().values().chain([&self.other]).cloned().collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bounded_number_of_methods_that_exist_get_meters() {
        let methods = Methods::default();
        let exists = || Some(Streams::default());
        assert_eq!(methods.get("a/Missing", || None).name, "other/other");
        assert_eq!(methods.get(&"a".repeat(NAME_BYTES_MAX + 1), exists).name, "other/other");
        (0..2 * METHODS_MAX).for_each(|number| drop(methods.get(&format!("a/M{number}"), exists)));
        assert_eq!(methods.all().len(), METHODS_MAX + 1);
        assert_eq!(methods.get("a/M0", || None).name, "a/M0");
        assert_eq!(methods.get("a/Late", exists).name, "other/other");
    }
}
