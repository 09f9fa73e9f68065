//! Reads what the registers and cursors of a running statement hold. Like [`crate::vdbe`], it declares structures of
//! `vdbeInt.h`, and two of `json.c`.
//!
//! Only the program puts values there, and a writer has no [pool](crate::heap::turn_off_lookaside) that would round
//! their blocks up. So what is read at a given step is the same on every replica.

use std::{
    ffi::{c_int, c_void},
    slice,
};

use rusqlite::ffi;

use crate::{
    footprint::{CURSOR_KEY_BYTES, SHORT_BYTES_MAX, block_bytes},
    vdbe::{FuncDef, Vdbe},
};

/// Flags of a register.
const UNDEFINED: u16 = 0;
const TEXT_OR_BLOB: u16 = 0x0012;
const ENDS_WITH_ZEROS: u16 = 0x0400;
const HAS_DESTRUCTOR: u16 = 0x1000;
const IS_AGGREGATE: u16 = 0x8000;

/// The bit of a cursor that says that it has a cache.
const HAS_CACHE: u8 = 1 << 4;

/// `JSON_CACHE_ID`: the key under which the JSON functions of a frame keep their documents.
const JSON_CACHE_KEY: c_int = -429_938;
/// What SQLite has for a cached JSON document besides its text and its parsed form, in bytes.
const DOCUMENT_HEAD_BYTES: i64 = 256;

/// `Mem`.
#[repr(C)]
pub(super) struct Register {
    number: Number,
    value: *mut c_void,
    length: c_int,
    flags: u16,
    kinds: [u8; 2],
    connection: *const c_void,
    /// The size of its own block, which it keeps when it gets a shorter value.
    buffer_bytes: c_int,
    serial_type: u32,
    buffer: *const c_void,
    /// The address of the function that frees `value`.
    destructor: usize,
}

#[repr(C)]
union Number {
    real: f64,
    zeros: c_int,
    aggregate: *const FuncDef,
}

/// The beginning of `VdbeCursor`.
#[repr(C)]
struct Cursor {
    kinds: [u8; 4],
    /// Not zero if its rows are found by their row ID, and zero if by a key.
    is_table: u8,
    bits: u8,
    seek_hit: u16,
    state: [u64; 12],
    /// The beginning of `VdbeTxtBlbCache`: the last value of more than 4,000 bytes that was read, or null.
    cache: *const *mut u64,
}

/// `VdbeFrame`, which lies directly before a subprogram's registers.
#[repr(C)]
struct FrameHead {
    links: [*const c_void; 3],
    callers_registers: *const Register,
    more_links: [u64; 4],
    callers_function_data: *const FunctionData,
    state: [u64; 5],
}

/// `AuxData`: an element of the list of what functions keep between their calls in one frame.
#[repr(C)]
struct FunctionData {
    address: c_int,
    key: c_int,
    data: *const c_void,
    destructor: usize,
    next: *const FunctionData,
}

/// `JsonCache`.
#[repr(C)]
struct JsonCache {
    connection: *const c_void,
    count: c_int,
    documents: [*const JsonDocument; 4],
}

/// The beginning of `JsonParse`.
#[repr(C)]
struct JsonDocument {
    parsed: *const c_void,
    parsed_length: u32,
    parsed_block_bytes: u32,
    links: [*const c_void; 2],
    text_length: c_int,
}

impl JsonDocument {
    /// The bytes of its short blocks. A function may have built its text.
    fn short_bytes(&self) -> i64 {
        let text_bytes = block_bytes(if_short(self.text_length.into()), true);
        DOCUMENT_HEAD_BYTES + text_bytes + if_short(self.parsed_block_bytes.into())
    }
}

/// A block's size if it is short. The allocator counts the others.
fn if_short(bytes: i64) -> i64 {
    if bytes > SHORT_BYTES_MAX { 0 } else { bytes }
}

impl Register {
    /// The bytes of its short blocks. `is_built` says whether a function may have built its value. Returns `None` while
    /// it has the state of an aggregate function that only that function can read.
    pub(super) fn short_bytes(&self, is_built: bool) -> Option<i64> {
        if self.flags & IS_AGGREGATE != 0 {
            return self.aggregate_bytes();
        }
        let buffer_bytes = if_short(self.buffer_bytes.into());
        if self.flags & TEXT_OR_BLOB == 0 {
            return Some(buffer_bytes);
        }
        let length = i64::from(self.length);
        if self.flags & HAS_DESTRUCTOR == 0 {
            // Many instructions turn a reference to another value into a copy, or write out a blob's zeros. So both
            // count already.
            return Some(buffer_bytes.max(self.copy_bytes()));
        }
        let free: unsafe extern "C" fn(*mut c_void) = ffi::sqlite3_free;
        let value_bytes = if self.destructor == free as usize {
            // SAFETY: what this function frees is a block of SQLite's allocator.
            if_short(unsafe { ffi::sqlite3_msize(self.value) }.cast_signed())
        } else if is_built {
            // A JSON text is built in a block that doubles.
            (2 * if_short(length)).min(SHORT_BYTES_MAX)
        } else {
            if_short(length)
        };
        Some(buffer_bytes + value_bytes)
    }

    /// The bytes of the short block that a copy of its value needs.
    pub(super) fn copy_bytes(&self) -> i64 {
        if self.flags & TEXT_OR_BLOB == 0 {
            return 0;
        }
        // SAFETY: the flag says what the number is.
        let zeros = if self.flags & ENDS_WITH_ZEROS == 0 { 0 } else { unsafe { self.number.zeros } };
        if_short(i64::from(self.length) + i64::from(zeros))
    }

    /// The bytes of an aggregate function's state, which is in the register's own block. Returns `None` for a function
    /// such as `group_concat`, whose state points to further blocks.
    fn aggregate_bytes(&self) -> Option<i64> {
        let state_bytes = if_short(self.buffer_bytes.into());
        // SAFETY: a register with an aggregate's state points to the function, which lasts as long as the connection.
        let function = unsafe { &*self.number.aggregate };
        match function.name().to_bytes() {
            b"avg" | b"count" | b"sum" | b"total" => Some(state_bytes),
            b"max" | b"min" => {
                // SAFETY: the state of these two functions is a register with the best value so far, or null if there
                // was no memory for it.
                let best_value = unsafe { self.value.cast::<Register>().as_ref() }?;
                Some(state_bytes + best_value.short_bytes(false)?)
            }
            _ => None,
        }
    }
}

impl Cursor {
    /// The room for the key that it saves when its index changes. The real size cannot count, because the layout of
    /// pages decides whether a cursor saves a key, and which one.
    fn key_bytes(&self) -> i64 {
        if self.is_table == 0 { CURSOR_KEY_BYTES } else { 0 }
    }

    /// The bytes of the short value that only its cache holds.
    fn cached_bytes(&self) -> i64 {
        if self.bits & HAS_CACHE == 0 {
            return 0;
        }
        // SAFETY: the bit says that there is a cache. Its value is an `RCStr`: a block of SQLite's allocator that has
        // the number of its holders before the text.
        let bytes = unsafe {
            let text = *self.cache;
            if text.is_null() || *text.sub(1) > 1 {
                return 0;
            }
            ffi::sqlite3_msize(text.sub(1).cast()).cast_signed()
        };
        if_short(bytes)
    }
}

/// Where a frame has its registers and cursors. They stay there until the statement ends.
#[derive(Clone, Copy)]
pub(super) struct Frame {
    registers: *const Register,
    register_count: usize,
    cursors: *const *const Cursor,
    cursor_count: usize,
}

impl Frame {
    /// The frame that runs.
    pub(super) fn running_in(vdbe: &Vdbe) -> Self {
        let program = vdbe.program();
        Self {
            registers: vdbe.first_register().cast(),
            register_count: program.registers as usize,
            cursors: vdbe.first_cursor().cast(),
            cursor_count: program.cursors as usize,
        }
    }

    /// Tells it from all other frames of this run.
    pub(super) fn address(self) -> usize {
        self.registers.addr()
    }

    /// The address of the frame that calls it.
    ///
    /// # Safety
    ///
    /// It is a subprogram's, and its statement runs.
    pub(super) unsafe fn caller(self) -> usize {
        // SAFETY: SQLite allocates the head and the registers as one block.
        unsafe { (*self.registers.cast::<FrameHead>().sub(1)).callers_registers.addr() }
    }

    /// The bytes of the short JSON documents that the frame which calls it has cached. They do not change until that
    /// frame continues.
    ///
    /// # Safety
    ///
    /// As for [`Frame::caller`].
    pub(super) unsafe fn callers_document_bytes(self) -> i64 {
        // SAFETY: SQLite keeps the caller's list in the head while the subprogram runs. The key says what an element's
        // data is, and the first `count` documents of a cache exist.
        unsafe {
            let mut next = (*self.registers.cast::<FrameHead>().sub(1)).callers_function_data;
            while let Some(element) = next.as_ref() {
                if element.key == JSON_CACHE_KEY
                    && let Some(cache) = element.data.cast::<JsonCache>().as_ref()
                {
                    let documents = cache.documents.iter().take(cache.count.unsigned_abs() as usize);
                    return documents.map(|document| (**document).short_bytes()).sum();
                }
                next = element.next;
            }
        }
        0
    }

    /// Empties its registers. When a statement ends, SQLite frees their blocks, but leaves the lengths of the values
    /// that they only refer to. Those would count again when the statement begins again with a longer reach.
    ///
    /// # Safety
    ///
    /// It is the statement's own, whose first instruction waits for this call.
    pub(super) unsafe fn forget_earlier_run(self) {
        for number in 0..self.register_count {
            // SAFETY: the register exists and owns nothing yet. A newly compiled statement has the same flags.
            unsafe { (*self.registers.cast_mut().add(number)).flags = UNDEFINED };
        }
    }

    /// Its registers.
    ///
    /// # Safety
    ///
    /// Its statement runs, and takes no step while the result is used.
    pub(super) unsafe fn registers(&self) -> &[Register] {
        if self.register_count == 0 {
            return &[];
        }
        // SAFETY: the caller ensures that they exist.
        unsafe { slice::from_raw_parts(self.registers, self.register_count) }
    }

    /// The size of each cursor's own block, which is 0 until the cursor is first opened. The block stays when the
    /// cursor is closed.
    ///
    /// # Safety
    ///
    /// As for [`Frame::registers`].
    pub(super) unsafe fn cursor_blocks(&self) -> impl Iterator<Item = i64> {
        // SAFETY: the caller ensures it.
        let registers = unsafe { self.registers() };
        // SQLite keeps the first cursor in register 0, and the others in the last registers.
        let owners = registers.iter().take(1).chain(registers.iter().rev()).take(self.cursor_count);
        owners.map(|register| if_short(register.buffer_bytes.into()))
    }

    /// The bytes of the short values that only its open cursors hold.
    ///
    /// # Safety
    ///
    /// As for [`Frame::registers`].
    pub(super) unsafe fn cached_bytes(&self) -> i64 {
        // SAFETY: the caller ensures it.
        unsafe { self.open_cursors() }.map(Cursor::cached_bytes).sum()
    }

    /// The room for the keys that its open cursors may save.
    ///
    /// # Safety
    ///
    /// As for [`Frame::registers`].
    pub(super) unsafe fn key_bytes(&self) -> i64 {
        // SAFETY: the caller ensures it.
        unsafe { self.open_cursors() }.map(Cursor::key_bytes).sum()
    }

    /// # Safety
    ///
    /// As for [`Frame::registers`].
    unsafe fn open_cursors(&self) -> impl Iterator<Item = &Cursor> {
        // SAFETY: the frame has so many pointers. That of a closed cursor is null.
        (0..self.cursor_count).filter_map(|number| unsafe { (*self.cursors.add(number)).as_ref() })
    }
}
