//! Counts the caches of a write's temporary tables, such as those of DISTINCT and IN, toward its [bound](crate::budget). Their
//! pages are short blocks, like those of the database. But a temporary table begins empty, so its size is the same on every replica.
//! This layer over SQLite's page cache (<https://www.sqlite.org/c3ref/pcache_methods2.html>) takes a cache for such a table's if
//! a running statement creates it.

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
/// What a temporary table needs besides its pages, in bytes: 20 pages that SQLite allocates in advance, or later the headers of
/// all. Decides results.
pub(crate) const OPENING_BYTES: i64 = 160 << 10;

/// SQLite's own page cache, and what takes the bytes of temporary tables or refuses them.
struct Inner {
    create: unsafe extern "C" fn(c_int, c_int, c_int) -> *mut Cache,
    fetch: unsafe extern "C" fn(*mut Cache, c_uint, c_int) -> *mut Page,
    destroy: unsafe extern "C" fn(*mut Cache),
    count: fn(i64) -> bool,
}

static INNER: OnceLock<Inner> = OnceLock::new();

/// The temporary tables of a statement.
struct Tables {
    /// By the address of each cache: the size of its pages, and the bytes that it counts.
    caches: BTreeMap<usize, (i64, i64)>,
    opening_bytes: i64,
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
            INNER.set(Inner { create: theirs.xCreate?, fetch: theirs.xFetch?, destroy: theirs.xDestroy?, count }).ok()
        };
        if keep().is_some() {
            let ours = Methods { xCreate: Some(create), xFetch: Some(fetch), xDestroy: Some(destroy), ..theirs };
            ffi::sqlite3_config(ffi::SQLITE_CONFIG_PCACHE2, &raw const ours);
        }
    }
}

/// Says whether this thread counts from now on, with so many bytes for each table besides its pages. Forgets the tables so far.
pub(crate) fn set_counting(opening_bytes: Option<i64>) {
    TABLES.set(opening_bytes.map(|opening_bytes| Tables { caches: BTreeMap::new(), opening_bytes }));
}

/// A connection may be closed while its thread ends.
fn with_tables<T>(work: impl FnOnce(&mut Tables) -> Option<T>) -> Option<T> {
    TABLES.try_with(|tables| work(tables.borrow_mut().as_mut()?)).ok()?
}

unsafe extern "C" fn create(page_bytes: c_int, extra: c_int, purgeable: c_int) -> *mut Cache {
    let Some(inner) = INNER.get() else { return ptr::null_mut() };
    // SAFETY: the arguments are SQLite's, passed on unchanged.
    let cache = unsafe { (inner.create)(page_bytes, extra, purgeable) };
    with_tables(|tables| tables.caches.insert(cache.addr(), (page_bytes.into(), 0)));
    cache
}

unsafe extern "C" fn fetch(cache: *mut Cache, number: c_uint, creates: c_int) -> *mut Page {
    let Some(inner) = INNER.get() else { return ptr::null_mut() };
    let fits = with_tables(|tables| {
        let (page_bytes, counted) = tables.caches.get_mut(&cache.addr())?;
        let more = tables.opening_bytes + (i64::from(number) * *page_bytes).min(CACHE_BYTES_MAX) - *counted;
        (more > 0).then(|| (inner.count)(more).then(|| *counted += more).is_some())
    });
    // SAFETY: as above. Without a page, SQLite ends the statement for lack of memory.
    if fits == Some(false) { ptr::null_mut() } else { unsafe { (inner.fetch)(cache, number, creates) } }
}

unsafe extern "C" fn destroy(cache: *mut Cache) {
    let Some(inner) = INNER.get() else { return };
    with_tables(|tables| tables.caches.remove(&cache.addr()).map(|(_, counted)| (inner.count)(-counted)));
    // SAFETY: as above.
    unsafe { (inner.destroy)(cache) }
}
