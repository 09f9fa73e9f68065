//! The resources of WASI to which an instance has handles.
//!
//! The numbers of handles are in a table of Wasmtime, which the host cannot reset, and a guest can see them. So an
//! instance gets no further call after one that has opened or closed a handle.

use std::collections::BTreeMap;

/// Maximum number of open handles of an instance, and of those in one `poll`. Together they stay below Wasmtime's own
/// limit of 100,000, whose error would not say what is wrong.
pub(crate) const HANDLES_MAX: usize = 10_000;

/// What a handle stands for.
#[derive(Clone, Copy)]
pub(crate) enum WasiObject {
    StandardInput,
    StandardOutput,
    StandardError,
    Network,
    /// Something to wait for, which is ready at this time of the monotonic clock.
    Pollable {
        ready_ns: u64,
    },
}

/// The open handles of an instance.
#[derive(Default)]
pub(crate) struct HandleTable {
    /// By the key that Wasmtime keeps for each handle. The guest never sees the keys.
    objects: BTreeMap<u32, WasiObject>,
    /// It cannot overflow, because each use of WASI counts toward a limit of the call.
    next_key: u32,
    has_changed: bool,
}

impl HandleTable {
    /// Whether a handle was opened or closed after the instantiation.
    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Takes the open handles as those with which each call begins.
    pub(crate) fn finish_instantiation(&mut self) {
        self.has_changed = false;
    }

    /// Adds an object, and returns its key; `None` if too many handles are open.
    pub(crate) fn open(&mut self, object: WasiObject) -> Option<u32> {
        if self.objects.len() == HANDLES_MAX {
            return None;
        }
        self.has_changed = true;
        self.next_key += 1;
        self.objects.insert(self.next_key, object);
        Some(self.next_key)
    }

    pub(crate) fn close(&mut self, key: u32) {
        self.has_changed = true;
        self.objects.remove(&key);
    }

    pub(crate) fn get(&self, key: u32) -> Option<WasiObject> {
        self.objects.get(&key).copied()
    }
}
