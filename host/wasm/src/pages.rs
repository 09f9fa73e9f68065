//! Tells which pages of a guest's memory may have been written, so that a restore can skip all others.
//!
//! Wasmtime maps a memory privately: the module's data from a file that never changes, and zeros around it. The first
//! write to a page, by the guest or by the host, makes the kernel give this process a page of its own. So a page that
//! is neither such a page nor swapped out has what the mapping began with. Linux reports this in `/proc/self/pagemap`,
//! unless the process is not dumpable (<https://docs.kernel.org/admin-guide/mm/pagemap.html>).
//!
//! Reading that file takes time for each page, and most calls write only pages that earlier calls have written. The
//! first write to a page is a page fault, which Linux counts for the writing thread (getrusage(2)). So an answer of the
//! file stays true for as long as only one thread uses the memory, and its [`FaultCount`] stays the same. The memory
//! must have [no huge pages](PageMap::forbid_huge_pages) for that.

use std::{
    fs::File,
    hint::black_box,
    os::unix::fs::FileExt as _,
    thread::{self, ThreadId},
};

/// If the kernel cannot be asked, memories of up to this many bytes count as written throughout.
const SMALL_BYTES_MAX: usize = 256 << 10;

/// The bits of a page's entry: it is in memory; it is swapped out or being moved; it belongs to a file.
const PRESENT: u64 = 1 << 63;
const SWAPPED: u64 = 1 << 62;
const OF_FILE: u64 = 1 << 61;

/// The number of page faults that a thread has had.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct FaultCount {
    thread: ThreadId,
    faults: libc::c_long,
}

impl FaultCount {
    #[cfg(target_os = "linux")]
    fn of_this_thread() -> Option<FaultCount> {
        use nix::sys::resource::{UsageWho, getrusage};
        let usage = getrusage(UsageWho::RUSAGE_THREAD).ok()?;
        let faults = usage.minor_page_faults().wrapping_add(usage.major_page_faults());
        Some(FaultCount { thread: thread::current().id(), faults })
    }

    #[cfg(not(target_os = "linux"))]
    fn of_this_thread() -> Option<FaultCount> {
        None
    }

    pub(crate) fn is_of_this_thread(self) -> bool {
        self.thread == thread::current().id()
    }
}

/// The kernel's account of this process's pages.
pub(crate) struct PageMap {
    /// `None` if the system has no such account.
    map: Option<File>,
    /// Whether the system counts the page faults of each thread.
    counts_faults: bool,
    /// The size of a page, in bytes. It divides that of a Wasm page.
    pub page_bytes: usize,
}

impl PageMap {
    /// Opens this process's page map, and tests that it works. If it does not, the result has no `map`, and cannot tell
    /// which pages were written. On Linux, that is logged.
    pub(crate) fn open() -> PageMap {
        // SAFETY: the call takes a number and returns one.
        #[allow(unsafe_code, reason = "the libraries in use have no safe form of it")]
        let size = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) });
        let map = if size.is_ok() { File::open("/proc/self/pagemap").ok() } else { None };
        let pages = PageMap { map, counts_faults: false, page_bytes: size.unwrap_or(4096) };
        // A sandbox may offer the file and report nothing in it, so ask about a page that was certainly written.
        let written = black_box(Box::new(1_u8));
        let works = pages.query_private_pages((&raw const *written).addr(), 1).is_some_and(|own| own == [true]);
        if !works && cfg!(target_os = "linux") {
            tracing::info!("/proc/self/pagemap cannot be read: calls of modules with large memories are slower");
        }
        if !works {
            return PageMap { map: None, ..pages };
        }
        let counts_faults = pages.first_write_is_counted();
        if !counts_faults {
            tracing::info!("this system counts no page faults: calls of modules with large memories are slower");
        }
        PageMap { counts_faults, ..pages }
    }

    /// Tests the count of page faults, because a sandbox may always report the same number.
    fn first_write_is_counted(&self) -> bool {
        let mut buffer = vec![1_u8; 2 * self.page_bytes];
        let start = buffer.as_ptr().addr().next_multiple_of(self.page_bytes) - buffer.as_ptr().addr();
        let page = &mut buffer[start..start + self.page_bytes];
        let is_discarded = self.discard(page);
        let before = FaultCount::of_this_thread();
        black_box(&mut *page).fill(1);
        black_box(page);
        is_discarded && FaultCount::of_this_thread() != before
    }

    /// The page faults of this thread so far; `None` if the system does not count them.
    pub(crate) fn fault_count(&self) -> Option<FaultCount> {
        if self.counts_faults { FaultCount::of_this_thread() } else { None }
    }

    /// Makes sure that the first write to each page of a guest's memory is a page fault. Returns whether it will be.
    ///
    /// Otherwise the kernel may merge pages into a huge one in the background. All of them can then be written without
    /// a fault (<https://docs.kernel.org/admin-guide/mm/transhuge.html>).
    #[cfg(target_os = "linux")]
    #[allow(unsafe_code, reason = "the libraries in use have no safe form of it")]
    pub(crate) fn forbid_huge_pages(&self, memory: &mut [u8]) -> bool {
        // SAFETY: the slice consists of whole pages. The advice changes neither their bytes nor their protection.
        memory.is_empty()
            || (self.can_query(memory)
                && unsafe { libc::madvise(memory.as_mut_ptr().cast(), memory.len(), libc::MADV_NOHUGEPAGE) } == 0)
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) fn forbid_huge_pages(&self, _memory: &mut [u8]) -> bool {
        false
    }

    /// Whether [`PageMap::written_pages`] works for a memory of this many bytes.
    pub(crate) fn covers(&self, bytes: usize) -> bool {
        bytes <= SMALL_BYTES_MAX || self.map.is_some()
    }

    /// For each page of a guest's memory, whether it may differ from what the mapping began with; `None` if that is
    /// unknown.
    pub(crate) fn written_pages(&self, memory: &[u8]) -> Option<Vec<bool>> {
        let count = memory.len().div_ceil(self.page_bytes);
        if self.can_query(memory) {
            self.query_private_pages(memory.as_ptr().addr(), count)
        } else {
            (memory.len() <= SMALL_BYTES_MAX).then(|| vec![true; count])
        }
    }

    /// Releases a page of a guest's memory to the kernel, if the mapping began with `content` there. Returns whether it
    /// was released. The page must have `content` before the call, and has it afterward in either case.
    pub(crate) fn release_page(&self, page: &mut [u8], content: &[u8]) -> bool {
        // The comparison maps the page again, so it is discarded a second time.
        let is_released = self.discard(page) && page == content && self.discard(page);
        if !is_released {
            page.copy_from_slice(content);
        }
        is_released
    }

    /// Makes a page what the mapping began with. Returns whether that has worked.
    #[allow(unsafe_code, reason = "the libraries in use have no safe form of it")]
    fn discard(&self, page: &mut [u8]) -> bool {
        // SAFETY: the slice is one whole page of a private mapping, which stays. Only its bytes change, and it is
        // borrowed mutably.
        self.can_query(page)
            && page.len() == self.page_bytes
            && unsafe { libc::madvise(page.as_mut_ptr().cast(), page.len(), libc::MADV_DONTNEED) } == 0
    }

    /// Whether the kernel can be asked about this memory.
    fn can_query(&self, memory: &[u8]) -> bool {
        self.map.is_some() && memory.as_ptr().addr().is_multiple_of(self.page_bytes)
    }

    /// For `count` pages, beginning with that of `address`, whether this process has a private copy of each.
    fn query_private_pages(&self, address: usize, count: usize) -> Option<Vec<bool>> {
        let mut entries = vec![[0_u8; 8]; count];
        self.map.as_ref()?.read_exact_at(entries.as_flattened_mut(), (address / self.page_bytes * 8) as u64).ok()?;
        let is_own = |entry: u64| entry & (PRESENT | SWAPPED) != 0 && entry & OF_FILE == 0;
        Some(entries.iter().map(|entry| is_own(u64::from_ne_bytes(*entry))).collect())
    }
}
