//! The allocator of the feature `arena`. A module's memory is one region that is filled from the bottom, and reset when
//! it has no live allocation. That is the case after every call of a module that keeps no state in memory.
//!
//! It makes calls faster: an allocation takes few instructions, and a call touches few pages, each of which the host
//! must restore. The arena begins directly after the module's data.
//! The drawback is that memory which is freed during a call is reused only if it was the newest allocation.
//! So a module that allocates and frees much within one call should not use this feature.
//!
//! Addresses and sizes are in bytes.

/// The bounds and the fill level of the region. It has only arithmetic, so that it can be tested natively.
struct Arena {
    base: usize,
    /// Address of the first free byte.
    next: usize,
    /// Address of the first byte after the memory.
    end: usize,
    /// Number of live allocations.
    live: usize,
}

impl Arena {
    #[cfg(not(test))]
    const fn new() -> Self {
        Self { base: 0, next: 0, end: 0, live: 0 }
    }

    /// Reserves `size` bytes at a multiple of `align`, which is a power of two. `grow` extends the memory by at least
    /// the given number of bytes, and returns the actual number; `None` if it cannot.
    fn reserve(&mut self, size: usize, align: usize, grow: impl FnOnce(usize) -> Option<usize>) -> Option<usize> {
        let start = self.next.checked_add(align - 1)? & !(align - 1);
        self.fill_to(start.checked_add(size)?, grow)?;
        self.live += 1;
        Some(start)
    }

    /// Resizes the allocation at `start` in place. Returns `None` if it is not the newest one, or if there is no room.
    fn resize(
        &mut self,
        start: usize,
        old: usize,
        new: usize,
        grow: impl FnOnce(usize) -> Option<usize>,
    ) -> Option<()> {
        if start + old != self.next {
            return None;
        }
        self.fill_to(start.checked_add(new)?, grow)
    }

    /// Frees an allocation. Its memory is reused only if it is the newest allocation, or the last live one.
    fn release(&mut self, start: usize, size: usize) {
        self.live -= 1;
        if self.live == 0 {
            self.next = self.base;
        } else if start + size == self.next {
            self.next = start;
        }
    }

    /// Moves the fill level to `next`, and grows the memory if necessary. `None` if the memory cannot grow.
    fn fill_to(&mut self, next: usize, grow: impl FnOnce(usize) -> Option<usize>) -> Option<()> {
        if next > self.end {
            self.end = self.end.checked_add(grow(next - self.end)?)?;
        }
        self.next = next;
        Some(())
    }
}

/// The arena as the global allocator of the Wasm module.
#[cfg(all(target_family = "wasm", feature = "arena"))]
#[allow(unsafe_code, reason = "an allocator hands out raw memory")]
mod global {
    use std::{
        alloc::{GlobalAlloc, Layout},
        arch::wasm32::{memory_grow, memory_size},
        cell::UnsafeCell,
        ptr,
    };

    use super::Arena;

    const PAGE_BYTES: usize = 65_536;
    /// Number of pages by which memory grows at least, because the cost of growing does not depend on their number.
    const GROWTH_PAGES_MIN: usize = 4;

    #[global_allocator]
    static HEAP: Heap = Heap(UnsafeCell::new(Arena::new()));

    struct Heap(UnsafeCell<Arena>);

    #[cfg(target_feature = "atomics")]
    compile_error!("the arena is for modules with one thread");

    // SAFETY: a module has one thread (see above), so nothing is shared.
    unsafe impl Sync for Heap {}

    unsafe extern "C" {
        /// Set by the linker: the address at which the module's stack and data end.
        static __heap_base: u8;
    }

    impl Heap {
        /// SAFETY: one thread, and no method of this module keeps the reference or calls another
        /// method while holding it.
        #[allow(clippy::mut_from_ref)]
        unsafe fn arena(&self) -> &mut Arena {
            let arena = unsafe { &mut *self.0.get() };
            if arena.base == 0 {
                arena.base = (&raw const __heap_base).addr();
                arena.next = arena.base;
                arena.end = memory_size(0) * PAGE_BYTES;
            }
            arena
        }
    }

    fn grow(bytes: usize) -> Option<usize> {
        let pages = bytes.div_ceil(PAGE_BYTES).max(GROWTH_PAGES_MIN);
        // `memory.grow` returns the old size, or all ones on failure.
        (memory_grow(0, pages) != usize::MAX).then_some(pages * PAGE_BYTES)
    }

    // SAFETY: `Arena::reserve` gives each live allocation its own bytes inside the memory, with the
    // requested alignment; memory after `__heap_base` is used by nothing else.
    unsafe impl GlobalAlloc for Heap {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            let start = unsafe { self.arena() }.reserve(layout.size(), layout.align(), grow);
            start.map_or(ptr::null_mut(), ptr::with_exposed_provenance_mut)
        }

        unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
            unsafe { self.arena() }.release(pointer.expose_provenance(), layout.size());
        }

        unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
            if unsafe { self.arena() }.resize(pointer.expose_provenance(), layout.size(), size, grow).is_some() {
                return pointer;
            }
            // SAFETY: the caller guarantees that `size` is valid with this alignment.
            let moved = unsafe { self.alloc(Layout::from_size_align_unchecked(size, layout.align())) };
            if !moved.is_null() {
                // SAFETY: both are live and do not overlap.
                unsafe {
                    ptr::copy_nonoverlapping(pointer, moved, size.min(layout.size()));
                    self.dealloc(pointer, layout);
                }
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arena() -> Arena {
        Arena { base: 100, next: 100, end: 200, live: 0 }
    }

    fn no_growth(_: usize) -> Option<usize> {
        None
    }

    #[test]
    fn allocations_are_aligned_and_do_not_overlap() {
        let mut arena = arena();
        assert_eq!(arena.reserve(3, 1, no_growth), Some(100));
        assert_eq!(arena.reserve(8, 8, no_growth), Some(104));
        assert_eq!(arena.reserve(1, 1, no_growth), Some(112));
        assert_eq!(arena.reserve(16, 16, no_growth), Some(128));
    }

    #[test]
    fn the_newest_allocation_is_freed_at_once_and_the_rest_when_nothing_is_live() {
        let mut arena = arena();
        let first = arena.reserve(10, 1, no_growth).unwrap();
        let second = arena.reserve(10, 1, no_growth).unwrap();
        let third = arena.reserve(10, 1, no_growth).unwrap();
        arena.release(third, 10);
        assert_eq!(arena.next, 120);
        arena.release(first, 10);
        assert_eq!(arena.next, 120, "a live allocation follows it");
        arena.release(second, 10);
        assert_eq!((arena.next, arena.live), (100, 0));
    }

    #[test]
    fn only_the_newest_is_resized_in_place() {
        let mut arena = arena();
        let first = arena.reserve(10, 1, no_growth).unwrap();
        let second = arena.reserve(10, 1, no_growth).unwrap();
        assert_eq!(arena.resize(first, 10, 20, no_growth), None);
        assert_eq!(arena.resize(second, 10, 90, no_growth), Some(()));
        assert_eq!(arena.next, 200);
        assert_eq!(arena.resize(second, 90, 91, no_growth), None);
        assert_eq!(arena.next, 200, "a failure changes nothing");
        assert_eq!(arena.resize(second, 90, 5, no_growth), Some(()));
        assert_eq!(arena.next, 115);
    }

    #[test]
    fn memory_grows_by_the_missing_bytes_and_fails_at_its_limit() {
        let mut arena = arena();
        let start = arena.reserve(150, 1, |missing| {
            assert_eq!(missing, 50);
            Some(64)
        });
        assert_eq!((start, arena.end), (Some(100), 264));
        assert_eq!(arena.reserve(15, 1, no_growth), None);
        assert_eq!(arena.reserve(usize::MAX, 1, no_growth), None);
        assert_eq!((arena.next, arena.live), (250, 1));
        assert_eq!(arena.reserve(14, 1, no_growth), Some(250));
    }
}
