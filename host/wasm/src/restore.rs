//! Puts an instance back into the state that it had after its instantiation, so that it is a fresh instance again.
//!
//! A host that restores instances and one that creates them must compute the same. This is all state of an instance:
//!
//! | state | why no call can leave anything in it |
//! |---|---|
//! | the bytes of memories, also those that the host writes | each page that [may differ](crate::pages) is compared with an [`MemoryImage`], and copied back |
//! | mutable globals | a function that is added to the module copies them back |
//! | the sizes of memories, and with them the limiter's count | an instance that has grown is dropped |
//! | tables, segments, handles of the module's own resources | a module that could change them is not made restorable |
//! | [handles of WASI](crate::handles) | an instance is dropped if a call has opened or closed one. A function that would take one away ends the call |
//! | Wasmtime's flags of the component, its scopes of calls and its counts of lent handles | a call that returns sets them back, after its post-return function. Any other end drops the instance |
//! | the bytes that an adapter between two core instances may still copy | it sets that global anew before each use |
//! | Wasmtime's threads, tasks and shadow memories | they exist only with concurrency or debugging, which the [engine](crate::engine) leaves off |
//! | elements of tables that Wasmtime fills in at their first use | that takes no fuel, and they have the same value before and after |
//! | fuel, limits, the data of the call, with the clocks and streams of WASI | the host sets them for each call |
//!
//! A component cannot export memories or globals. So a restorable module has further exports, its *parts*, which
//! `compiler::extend` adds: one for each memory, and one for each other core instance with mutable globals. A part is a
//! `func(save: bool)`. It saves or restores the globals of its core instance, and the host reaches its memory while it
//! passes the parameter.

use std::{mem::MaybeUninit, sync::Arc};

use parking_lot::Mutex;
use telegraft_ports::{
    Digest,
    memory::{HOST, Holder, MemoryReservation},
};
use wasmtime::component::{
    __internal::{CanonicalAbiInfo, InstanceType, InterfaceType, LowerContext},
    ComponentExportIndex, ComponentType, Func, Instance, Lower,
};

use crate::{
    pages::{FaultCount, PageMap},
    slots::{Capacity, CapacityShare},
    state::GuestState,
};

type Store = wasmtime::Store<GuestState>;

/// Fuel for a call of a part, which has no loop and needs far less.
const PART_FUEL: u64 = 1 << 32;

/// An instance is dropped once its restores have compared this many times its memory in pages that had not changed. A
/// page that a call has written stays private, and is compared at every restore, so one large call would otherwise slow
/// all later ones.
const WASTED_COMPARISON_FACTOR_MAX: usize = 32;

/// The number of the restore at which an instance releases the private pages that it does not need. Wasmtime clears the
/// first pages of a memory by writing them, and comparing those pages is most of the work of restoring a small module.
/// Releasing them pays only if the instance lives long.
const TRIM_AT_RESTORE: u64 = 4;

/// What the names of a module's parts begin with. No module can have such an export itself, because it would have to
/// contain its own digest.
pub(crate) fn part_prefix(digest: &Digest) -> String {
    format!("restore-h{digest}-p")
}

/// The memories of a module's instances after their instantiation, which is deterministic.
pub(crate) struct MemoryImage {
    /// For each part; empty if it has no memory.
    memories: Vec<Vec<u8>>,
    _share: (CapacityShare, MemoryReservation),
}

impl MemoryImage {
    /// Copies the memories of an instance that has had no call. Returns `None` if the copy would leave less than
    /// `reserve_bytes` of `room` free, or if the host has no memory for it.
    pub(crate) fn capture(
        store: &mut Store,
        instance: Instance,
        parts: &[ComponentExportIndex],
        room: &Capacity,
        reserve_bytes: usize,
    ) -> Option<MemoryImage> {
        let bytes = store.data().memory_bytes();
        let share = (room.take(bytes, reserve_bytes)?, HOST.reserve_for_cache(Holder::Instances, bytes as u64)?);
        let copy = |part| {
            let func = instance.get_func(&mut *store, part)?;
            let save = true;
            call_part(store, func, save, |memory| {
                let mut copy = Vec::new();
                copy.try_reserve_exact(memory.len()).ok()?;
                copy.extend_from_slice(memory);
                Some(copy)
            })
        };
        Some(MemoryImage { memories: parts.iter().map(copy).collect::<Option<_>>()?, _share: share })
    }
}

/// What is needed to restore one instance.
pub(crate) struct RestoreState {
    /// The module's digest.
    pub digest: Digest,
    image: Arc<MemoryImage>,
    parts: Vec<Part>,
    /// The page faults that a thread had before it listed the parts' pages. `None` if the lists may be incomplete
    /// whatever that count is.
    faults_at_listing: Option<FaultCount>,
    /// Bytes of all pages that restores have compared and found unchanged; see [`WASTED_COMPARISON_FACTOR_MAX`].
    wasted_bytes: usize,
    restore_count: u64,
    /// Whether the last restore has used the lists of an earlier one.
    pub has_reused_lists: bool,
}

/// One part of an instance.
struct Part {
    func: Func,
    /// For each page of its memory, whether the image may differ from what the mapping began with. Such a page is
    /// always compared: the kernel may take back a page that a call has filled with zeros.
    always_compare: Vec<bool>,
    /// The numbers of the pages that a restore compares.
    listed_pages: Vec<usize>,
    /// Whether its memory is sure to get no huge pages, so that the first write to each page is a page fault.
    has_no_huge_pages: bool,
}

impl Part {
    /// Saves the part's globals, and notes its written pages. `original` is the image of its memory.
    fn record(store: &mut Store, func: Func, original: &[u8], pages: &PageMap) -> Option<Part> {
        call_part(store, func, /* save */ true, |memory| {
            if memory.len() != original.len() {
                return None;
            }
            let has_no_huge_pages = pages.forbid_huge_pages(memory);
            let always_compare = pages.written_pages(memory)?;
            Some(Part { func, always_compare, listed_pages: Vec::new(), has_no_huge_pages })
        })
    }

    /// Lists the pages that may differ from the image. Returns `None` if they are unknown.
    fn list_pages(&mut self, memory: &[u8], pages: &PageMap) -> Option<()> {
        let written = pages.written_pages(memory)?;
        self.listed_pages.clear();
        self.listed_pages.extend((0..written.len()).filter(|&number| written[number] || self.always_compare[number]));
        Some(())
    }
}

impl RestoreState {
    /// Records the state of an instance that has had no call.
    pub(crate) fn record(
        store: &mut Store,
        instance: Instance,
        digest: Digest,
        parts: &[ComponentExportIndex],
        image: Arc<MemoryImage>,
        pages: &PageMap,
    ) -> Option<RestoreState> {
        let mut recorded_parts = Vec::new();
        for (export, original) in parts.iter().zip(&image.memories) {
            let func = instance.get_func(&mut *store, export)?;
            recorded_parts.push(Part::record(store, func, original, pages)?);
        }
        Some(RestoreState {
            digest,
            image,
            parts: recorded_parts,
            faults_at_listing: None,
            wasted_bytes: 0,
            restore_count: 0,
            has_reused_lists: false,
        })
    }

    /// Must be called on the thread of each call of the instance. Page faults are counted for each thread, so the lists
    /// of pages do not survive a call on another one.
    pub(crate) fn note_call(&mut self) {
        self.faults_at_listing.take_if(|count| !count.is_of_this_thread());
    }

    /// Restores an instance whose calls have all returned. Returns the bytes of its private pages, or `None` if the
    /// instance must be dropped: because its memory has grown, or because restoring it has become too slow.
    pub(crate) fn restore(&mut self, store: &mut Store, pages: &PageMap) -> Option<usize> {
        self.restore_count += 1;
        let releases_pages = self.restore_count == TRIM_AT_RESTORE;
        let faults = pages.fault_count();
        let has_had_no_fault = faults.is_some() && faults == self.faults_at_listing;
        // Released pages must leave the lists at the next restore, because comparing them would map them again.
        self.faults_at_listing = if releases_pages { None } else { faults };
        self.has_reused_lists = has_had_no_fault && self.parts.iter().all(|part| part.has_no_huge_pages);

        let mut own_bytes = 0;
        let wasted_bytes = &mut self.wasted_bytes;
        for (part, image) in self.parts.iter_mut().zip(&self.image.memories) {
            call_part(store, part.func, /* save */ false, |memory| {
                if memory.len() != image.len() {
                    return None;
                }
                if !self.has_reused_lists {
                    part.list_pages(memory, pages)?;
                }
                for &number in &part.listed_pages {
                    let bytes = number * pages.page_bytes..(number + 1) * pages.page_bytes;
                    let page = memory.get_mut(bytes.clone())?;
                    let original = &image[bytes];
                    own_bytes += page.len();
                    if page != original {
                        page.copy_from_slice(original);
                    } else if !part.always_compare[number] {
                        *wasted_bytes += page.len();
                    }
                    if releases_pages {
                        part.always_compare[number] = !pages.release_page(page, original);
                    }
                }
                Some(())
            })?;
        }
        (self.wasted_bytes / WASTED_COMPARISON_FACTOR_MAX <= store.data().memory_bytes()).then_some(own_bytes)
    }
}

/// Calls a part, which saves or restores its globals, and calls `use_memory` with the part's memory. The memory is
/// empty if the part has none. Returns `None` if the call fails, or if `use_memory` returns `None`.
fn call_part<R: Send>(
    store: &mut Store,
    part: Func,
    save: bool,
    mut use_memory: impl FnMut(&mut [u8]) -> Option<R> + Send,
) -> Option<R> {
    let mut result = None;
    let mut store_result = |memory: &mut [u8]| result = use_memory(memory);
    store.set_fuel(PART_FUEL).ok()?;
    let typed = part.typed::<(PartArgument<'_>,), ()>(&*store).ok()?;
    typed.call(store, (PartArgument { save, use_memory: Mutex::new(&mut store_result) },)).ok()?;
    result
}

type WithMemory<'a> = &'a mut (dyn FnMut(&mut [u8]) + Send);

/// The parameter of a part: a `bool` for the guest. When Wasmtime lowers it, it lends the function's memory, as it does
/// to a string.
struct PartArgument<'a> {
    save: bool,
    use_memory: Mutex<WithMemory<'a>>,
}

// SAFETY: the traits require that layout, check and lowering describe one type of the component model. All three are
// those of `bool`. The memory is a slice that Wasmtime lends, with its bounds and its lifetime.
#[allow(unsafe_code, reason = "Wasmtime has no other way to the memory of a component")]
unsafe impl ComponentType for PartArgument<'_> {
    type Lower = <bool as ComponentType>::Lower;

    const ABI: CanonicalAbiInfo = bool::ABI;

    fn typecheck(ty: &InterfaceType, types: &InstanceType<'_>) -> wasmtime::Result<()> {
        bool::typecheck(ty, types)
    }
}

// SAFETY: see above.
#[allow(unsafe_code, reason = "Wasmtime has no other way to the memory of a component")]
unsafe impl Lower for PartArgument<'_> {
    fn linear_lower_to_flat<T>(
        &self,
        cx: &mut LowerContext<'_, T>,
        ty: InterfaceType,
        dst: &mut MaybeUninit<Self::Lower>,
    ) -> wasmtime::Result<()> {
        (self.use_memory.lock())(cx.as_slice_mut());
        self.save.linear_lower_to_flat(cx, ty, dst)
    }

    fn linear_lower_to_memory<T>(
        &self,
        cx: &mut LowerContext<'_, T>,
        ty: InterfaceType,
        offset: usize,
    ) -> wasmtime::Result<()> {
        self.save.linear_lower_to_memory(cx, ty, offset)
    }
}
