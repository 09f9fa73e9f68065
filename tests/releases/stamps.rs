//! A module for WASI preview 1, whose writes store the time and a random number that WASI gives them. `modules.py`
//! compiles it. It spells out the contract's canonical ABI, because a standard library would make the recording large.

#![no_std]

use core::arch::wasm32;

const PAGE_BYTES: usize = 65_536;
const WALL_CLOCK: u32 = 0;
/// The case `integer` of the contract's `value`.
const INTEGER: u64 = 1;

/// The contract's `description`: the name, the version, the schema version, and no service.
#[repr(C)]
struct Description(&'static u8, usize, &'static u8, usize, u32, usize, usize);

static DESCRIPTION: Description = Description(&b"stamps"[0], 6, &b"1"[0], 1, 1, 0, 0);
/// The result `ok`, with an empty reply.
static OK: [u32; 4] = [0; 4];

/// The contract's `value`: its case, and an integer.
#[repr(C)]
struct Value(u64, u64);

#[link(wasm_import_module = "wasi_snapshot_preview1")]
unsafe extern "C" {
    safe fn clock_time_get(clock: u32, precision_ns: u64, time_ns: &mut u64) -> u32;
    fn random_get(buffer: *mut u64, bytes: usize) -> u32;
}

#[link(wasm_import_module = "telegraft:machine/store@0.2.0")]
unsafe extern "C" {
    fn execute(sql: *const u8, sql_bytes: usize, params: *const Value, param_count: usize, result: &mut [u64; 3]);
}

#[panic_handler]
fn trap(_: &core::panic::PanicInfo) -> ! {
    wasm32::unreachable()
}

fn run(sql: &str, params: &[Value]) {
    let mut result = [0; 3];
    // SAFETY: each pointer comes with the length of its slice.
    unsafe { execute(sql.as_ptr(), sql.len(), params.as_ptr(), params.len(), &mut result) };
    assert!(result[0] == 0);
}

/// Gives each allocation pages of its own. A call makes only a few.
#[unsafe(no_mangle)]
extern "C" fn cabi_realloc(_old: usize, _old_bytes: usize, _alignment: usize, bytes: usize) -> usize {
    wasm32::memory_grow::<0>(bytes.div_ceil(PAGE_BYTES)) * PAGE_BYTES
}

#[unsafe(export_name = "telegraft:machine/machine@0.2.0#describe")]
extern "C" fn describe() -> &'static Description {
    &DESCRIPTION
}

/// Exports a function whose arguments are the contract's `context` and further ones, all of which it ignores.
macro_rules! export {
    ($export:literal, $name:ident, ($($further:ty),*), $body:block) => {
        #[unsafe(export_name = $export)]
        extern "C" fn $name(
            _: u64, _: u64, _: u64, _: u64, _: u32, _: u32, _: u32, _: u32, _: u32, _: u32, _: u32, _: u32,
            $(_: $further),*
        ) -> &'static [u32; 4] {
            $body
            &OK
        }
    };
}

export!("telegraft:machine/machine@0.2.0#init", init, (u32, u32), {
    run("CREATE TABLE stamps (time_ns INTEGER, random INTEGER)", &[]);
});

export!("telegraft:machine/machine@0.2.0#apply", apply, (u32, u32, u32, u32), {
    let mut time_ns = 0;
    let mut random = 0;
    assert!(clock_time_get(WALL_CLOCK, 1, &mut time_ns) == 0);
    // SAFETY: the number has these bytes.
    assert!(unsafe { random_get(&raw mut random, size_of::<u64>()) } == 0);
    run("INSERT INTO stamps VALUES (?1, ?2)", &[Value(INTEGER, time_ns), Value(INTEGER, random)]);
});

export!("telegraft:machine/machine@0.2.0#query", query, (u32, u32, u32, u32), {});
