//! Reads what the registers and cursors of a running statement hold, through the [accessors](crate::internals).
//!
//! Only the program puts values there, and a writer has no [pool](crate::heap::turn_off_lookaside) that would round
//! their blocks up. So what is read at a given step is the same on every replica.

use std::{
    ffi::{CStr, c_int, c_void},
    marker::PhantomData,
    ptr,
};

use rusqlite::ffi;

use crate::{
    footprint::{CURSOR_KEY_BYTES, SHORT_BYTES_MAX, block_bytes},
    internals::sys,
    vdbe::{Vdbe, optional_text},
};

/// What SQLite has for a cached JSON document besides its text and its parsed form, in bytes.
const DOCUMENT_HEAD_BYTES: i64 = 256;

/// A block's size if it is short. The allocator counts the others.
fn if_short(bytes: i64) -> i64 {
    if bytes > SHORT_BYTES_MAX { 0 } else { bytes }
}

/// The size of a block if it is short, and 0 for null.
///
/// # Safety
///
/// The block is null, or comes from SQLite's allocator.
unsafe fn short_block_bytes(block: *mut c_void) -> i64 {
    // SAFETY: the caller ensures it.
    if_short(unsafe { ffi::sqlite3_msize(block) }.cast_signed())
}

/// One register of a statement that takes no step during `'s`.
#[derive(Clone, Copy)]
pub(super) struct Register<'s> {
    raw: sys::TelegraftRegister,
    lifetime: PhantomData<&'s ()>,
}

impl Register<'_> {
    /// # Safety
    ///
    /// A register with this number follows `first`, and does not change while the result is used.
    unsafe fn read(first: *const sys::sqlite3_value, number: c_int) -> Self {
        // SAFETY: the caller ensures it.
        Self { raw: unsafe { sys::telegraft_register(first, number) }, lifetime: PhantomData }
    }

    /// The bytes of its own block, if that is short.
    fn buffer_bytes(self) -> i64 {
        if_short(self.raw.buffer_bytes.into())
    }

    /// The bytes of its short blocks. `is_built` says whether a function may have built its value. Returns `None` while
    /// it has the state of an aggregate function that only that function can read.
    pub(super) fn short_bytes(self, is_built: bool) -> Option<i64> {
        // SAFETY: a function and its name last as long as the connection.
        if let Some(function) = unsafe { optional_text(self.raw.aggregate) } {
            return self.aggregate_bytes(function);
        }
        if !self.raw.is_text_or_blob {
            return Some(self.buffer_bytes());
        }
        let Some(destructor) = self.raw.destructor else {
            // Many instructions turn a reference to another value into a copy, or write out a blob's zeros. So both
            // count already.
            return Some(self.buffer_bytes().max(self.copy_bytes()));
        };
        let length = i64::from(self.raw.length);
        let free: unsafe extern "C" fn(*mut c_void) = ffi::sqlite3_free;
        let value_bytes = if ptr::fn_addr_eq(destructor, free) {
            // SAFETY: what this function frees is a block of SQLite's allocator.
            unsafe { short_block_bytes(self.raw.value) }
        } else if is_built {
            // A JSON text is built in a block that doubles.
            (2 * if_short(length)).min(SHORT_BYTES_MAX)
        } else {
            if_short(length)
        };
        Some(self.buffer_bytes() + value_bytes)
    }

    /// The bytes of the short block that a copy of its value needs.
    pub(super) fn copy_bytes(self) -> i64 {
        if_short(i64::from(self.raw.length) + i64::from(self.raw.zero_count))
    }

    /// The bytes of an aggregate function's state, which is in the register's own block. Returns `None` for a function
    /// such as `group_concat`, whose state points to further blocks.
    fn aggregate_bytes(self, function: &CStr) -> Option<i64> {
        match function.to_bytes() {
            b"avg" | b"count" | b"sum" | b"total" => Some(self.buffer_bytes()),
            // The state is null if there was no memory for it.
            b"max" | b"min" if !self.raw.value.is_null() => {
                // SAFETY: the state of these two functions is a register with the best value so far.
                let best_value = unsafe { Register::read(self.raw.value.cast(), 0) };
                Some(self.buffer_bytes() + best_value.short_bytes(false)?)
            }
            _ => None,
        }
    }
}

/// The frame that has called a running subprogram.
pub(super) struct Caller {
    /// See [`Frame::address`].
    pub(super) address: usize,
    /// The bytes of the short JSON documents that it has cached. They do not change until it continues.
    pub(super) document_bytes: i64,
}

impl Caller {
    /// # Safety
    ///
    /// The statement runs a subprogram.
    pub(super) unsafe fn of(vdbe: Vdbe<'_>) -> Self {
        // SAFETY: the caller ensures it.
        let address = unsafe { sys::telegraft_callers_registers(vdbe.as_ptr()) }.addr();
        // SAFETY: as above.
        let documents = (0..).map(|number| unsafe { sys::telegraft_callers_document(vdbe.as_ptr(), number) });
        let document_bytes = documents.take_while(|document| document.exists).map(short_document_bytes).sum();
        Self { address, document_bytes }
    }
}

/// The bytes of a document's short blocks. A function may have built its text.
fn short_document_bytes(document: sys::TelegraftDocument) -> i64 {
    let text_bytes = block_bytes(if_short(document.text_bytes.into()), true);
    DOCUMENT_HEAD_BYTES + text_bytes + if_short(document.parsed_block_bytes.into())
}

/// Where a frame has its registers and cursors. They stay there until the statement ends.
#[derive(Clone, Copy)]
pub(super) struct Frame(sys::TelegraftFrame);

impl Frame {
    /// The frame that runs.
    pub(super) fn running_in(vdbe: Vdbe<'_>) -> Self {
        // SAFETY: the statement exists.
        Self(unsafe { sys::telegraft_running_frame(vdbe.as_ptr()) })
    }

    /// Tells it from all other frames of this run.
    pub(super) fn address(self) -> usize {
        self.0.registers.addr()
    }

    /// Empties its registers. When a statement ends, SQLite frees their blocks, but leaves the lengths of the values
    /// that they only refer to. Those would count again when the statement begins again with a longer reach.
    ///
    /// # Safety
    ///
    /// It is the statement's own, whose first instruction waits for this call.
    pub(super) unsafe fn forget_earlier_run(self) {
        // SAFETY: the registers own nothing yet. Those of a newly compiled statement are empty too.
        unsafe { sys::telegraft_forget_registers(&raw const self.0) };
    }

    /// Its register with this number, if there is one.
    ///
    /// # Safety
    ///
    /// Its statement runs, and takes no step while the result is used.
    pub(super) unsafe fn register(&self, number: c_int) -> Option<Register<'_>> {
        // SAFETY: the caller ensures that its registers exist.
        (0..self.0.register_count).contains(&number).then(|| unsafe { Register::read(self.0.registers, number) })
    }

    /// The size of each cursor's own block, which is 0 until the cursor is first opened. The block stays when the
    /// cursor is closed.
    ///
    /// # Safety
    ///
    /// As for [`Frame::register`].
    pub(super) unsafe fn cursor_blocks(&self) -> impl Iterator<Item = i64> {
        // SQLite keeps the first cursor in register 0, and the others in the last registers.
        let owners =
            (0..self.0.cursor_count).map(|cursor| if cursor == 0 { 0 } else { self.0.register_count - cursor });
        // SAFETY: the caller ensures it.
        owners.filter_map(|number| unsafe { self.register(number) }).map(Register::buffer_bytes)
    }

    /// The bytes of the short values that only its open cursors hold.
    ///
    /// # Safety
    ///
    /// As for [`Frame::register`].
    pub(super) unsafe fn cached_bytes(&self) -> i64 {
        // SAFETY: the caller ensures it, and a cursor's cache comes from SQLite's allocator.
        unsafe { self.open_cursors().map(|cursor| short_block_bytes(cursor.cached_block)).sum() }
    }

    /// The room for the keys that its open cursors save when their indexes change. The real size cannot count, because
    /// the layout of pages decides whether a cursor saves a key, and which one.
    ///
    /// # Safety
    ///
    /// As for [`Frame::register`].
    pub(super) unsafe fn key_bytes(&self) -> i64 {
        // SAFETY: the caller ensures it.
        unsafe { self.open_cursors() }.filter(|cursor| cursor.has_keys).map(|_| CURSOR_KEY_BYTES).sum()
    }

    /// # Safety
    ///
    /// As for [`Frame::register`].
    unsafe fn open_cursors(&self) -> impl Iterator<Item = sys::TelegraftCursor> {
        // SAFETY: the frame has so many cursors.
        let cursors =
            (0..self.0.cursor_count).map(|number| unsafe { sys::telegraft_cursor(&raw const self.0, number) });
        cursors.filter(|cursor| cursor.is_open)
    }
}
