//! Counts the caches of a write's temporary tables, such as those of DISTINCT and IN, toward its
//! [bound](crate::budget). Their pages are short blocks, like those of the database. But a temporary table begins
//! empty, so its size is the same on every replica. This layer over SQLite's page cache
//! (<https://www.sqlite.org/c3ref/pcache_methods2.html>) assumes that each cache which a running statement creates
//! belongs to a temporary table.

#![allow(
    unsafe_code,
    reason = "SQLite's interface to page caches is one of C functions; rusqlite has no safe form of it"
)]

use std::{
    cell::RefCell,
    collections::BTreeMap,
    ffi::{c_int, c_uint},
    mem::MaybeUninit,
    ptr,
    sync::OnceLock,
};

use rusqlite::ffi::{self, sqlite3_pcache as Cache, sqlite3_pcache_methods2 as Methods, sqlite3_pcache_page as Page};

/// The size from which SQLite keeps a temporary table in a file, in bytes. Decides results.
const CACHE_BYTES_MAX: i64 = 2 << 20;
/// What a temporary table needs besides its pages, in bytes: 20 pages that SQLite allocates in advance, or later the
/// headers of all. Decides results.
pub(crate) const OPENING_BYTES: i64 = 160 << 10;

/// SQLite's own page cache, and what takes the bytes of temporary tables or refuses them.
struct PageCacheLayer {
    create: unsafe extern "C" fn(c_int, c_int, c_int) -> *mut Cache,
    fetch: unsafe extern "C" fn(*mut Cache, c_uint, c_int) -> *mut Page,
    destroy: unsafe extern "C" fn(*mut Cache),
    count: fn(i64) -> bool,
}

static LAYER: OnceLock<PageCacheLayer> = OnceLock::new();

/// The temporary tables of a statement.
struct Tables {
    /// By the address of each cache.
    caches: BTreeMap<usize, CacheUsage>,
    opening_bytes: i64,
}

/// The page cache of one temporary table.
struct CacheUsage {
    page_bytes: i64,
    /// The bytes that it counts toward the bound so far.
    counted_bytes: i64,
}

thread_local! {
    /// `None` unless this thread runs a statement of a write.
    static TABLES: RefCell<Option<Tables>> = const { RefCell::new(None) };
}

/// Installs the layer. Must be called before anything else of this process uses SQLite.
pub(crate) fn install(count: fn(i64) -> bool) {
    let mut theirs = MaybeUninit::<Methods>::uninit();
    // SAFETY: as in `enable_memory_budgets`.
    unsafe {
        if ffi::sqlite3_config(ffi::SQLITE_CONFIG_GETPCACHE2, theirs.as_mut_ptr()) != ffi::SQLITE_OK {
            return;
        }
        let theirs = theirs.assume_init();
        let keep = || {
            LAYER
                .set(PageCacheLayer {
                    create: theirs.xCreate?,
                    fetch: theirs.xFetch?,
                    destroy: theirs.xDestroy?,
                    count,
                })
                .ok()
        };
        if keep().is_some() {
            let ours = Methods { xCreate: Some(create), xFetch: Some(fetch), xDestroy: Some(destroy), ..theirs };
            ffi::sqlite3_config(ffi::SQLITE_CONFIG_PCACHE2, &raw const ours);
        }
    }
}

/// Begins to count this thread's temporary tables, each with `opening_bytes` besides its pages, or stops counting with
/// `None`. Either way, the tables so far are forgotten.
pub(crate) fn set_counting(opening_bytes: Option<i64>) {
    TABLES.set(opening_bytes.map(|opening_bytes| Tables { caches: BTreeMap::new(), opening_bytes }));
}

/// Calls `work` if this thread counts its temporary tables. A connection may be closed while its thread ends, when the
/// thread-local variable is gone already.
fn with_tables<T>(work: impl FnOnce(&mut Tables) -> Option<T>) -> Option<T> {
    TABLES.try_with(|tables| work(tables.borrow_mut().as_mut()?)).ok()?
}

unsafe extern "C" fn create(page_bytes: c_int, extra: c_int, purgeable: c_int) -> *mut Cache {
    let Some(inner) = LAYER.get() else { return ptr::null_mut() };
    // SAFETY: the arguments are SQLite's, passed on unchanged.
    let cache = unsafe { (inner.create)(page_bytes, extra, purgeable) };
    let usage = CacheUsage { page_bytes: page_bytes.into(), counted_bytes: 0 };
    with_tables(|tables| tables.caches.insert(cache.addr(), usage));
    cache
}

/// The page cache's `xFetch`. If the cache is that of a tracked temporary table, its growth is counted first, up to
/// `CACHE_BYTES_MAX`. Returns null if that does not fit.
unsafe extern "C" fn fetch(cache: *mut Cache, number: c_uint, creates: c_int) -> *mut Page {
    let Some(inner) = LAYER.get() else { return ptr::null_mut() };
    let fits = with_tables(|tables| {
        let usage = tables.caches.get_mut(&cache.addr())?;
        // The highest page number so far is the size of the table.
        let table_bytes = tables.opening_bytes + (i64::from(number) * usage.page_bytes).min(CACHE_BYTES_MAX);
        let more_bytes = table_bytes - usage.counted_bytes;
        if more_bytes <= 0 {
            return None;
        }
        let fits = (inner.count)(more_bytes);
        if fits {
            usage.counted_bytes = table_bytes;
        }
        Some(fits)
    });
    // SAFETY: as above. Without a page, SQLite ends the statement for lack of memory.
    if fits == Some(false) { ptr::null_mut() } else { unsafe { (inner.fetch)(cache, number, creates) } }
}

unsafe extern "C" fn destroy(cache: *mut Cache) {
    let Some(inner) = LAYER.get() else { return };
    with_tables(|tables| tables.caches.remove(&cache.addr()).map(|usage| (inner.count)(-usage.counted_bytes)));
    // SAFETY: as above.
    unsafe { (inner.destroy)(cache) }
}
