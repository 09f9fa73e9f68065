//! The library for `LD_PRELOAD`. It replaces each function of the C library with which a host waits, tells the time,
//! draws random bytes or reaches the network. A wait that is missing here would block the whole run, which is then
//! reported as stuck.
//!
//! Exporting a function under the C library's name is `unsafe`: each has the signature and the contract of the one that
//! it replaces on 64-bit Linux with glibc, and so passes on, reads and writes its caller's pointers as that one does.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

/// The next library's function of this name, which has the type that follows.
macro_rules! real {
    ($name:ident($($argument:ty),*) -> $result:ty) => {{
        use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
        static FOUND: AtomicUsize = AtomicUsize::new(0);
        if FOUND.load(Relaxed) == 0 {
            FOUND.store(libc::dlsym(libc::RTLD_NEXT, concat!(stringify!($name), "\0").as_ptr().cast()) as usize, Relaxed);
        }
        std::mem::transmute::<usize, unsafe extern "C" fn($($argument),*) -> $result>(FOUND.load(Relaxed))
    }};
}

mod clocks;
mod computer;
mod input;
mod locks;
mod processes;
mod sockets;
mod threads;
mod turns;
