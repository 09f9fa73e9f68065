//! TCP over IPv4, as Unix sockets whose abstract names have the run and the address. They have no timers, and their
//! bytes have arrived when a write returns. A run has all addresses to itself, and cannot reach the real network.
//! `main.rs` says why the code is `unsafe`.

use std::{
    ffi::{c_int, c_void},
    mem,
    net::{Ipv4Addr, SocketAddrV4},
    ptr,
    sync::LazyLock,
};

use libc::{AF_INET, AF_INET6, AF_UNIX, sa_family_t, sockaddr, sockaddr_in, sockaddr_un, socklen_t};
use telegraft_lockstep::ADDRESS_VARIABLE;

use crate::{
    input::stir,
    turns::{fail, schedule, variable},
};

/// The beginning of each name. The id of the run's first process follows, then the address and the port.
const PREFIX: &[u8] = b"\0lockstep";
const ADDRESS_AT: usize = PREFIX.len() + 4;
const NAME_BYTES: socklen_t = (size_of::<sa_family_t>() + ADDRESS_AT + 6) as socklen_t;
/// The lowest port from which a process connects.
const FIRST_FREE_PORT: u16 = 32_768;

static OWN: LazyLock<Ipv4Addr> = LazyLock::new(|| variable(ADDRESS_VARIABLE).unwrap_or(Ipv4Addr::LOCALHOST));

type Naming = unsafe extern "C" fn(c_int, *const sockaddr, socklen_t) -> c_int;

/// Calls `bind` or `connect` with the name of an address.
unsafe fn with_name(call: Naming, fd: c_int, address: SocketAddrV4) -> c_int {
    let run = schedule(|schedule| schedule.processes[0].pid).to_be_bytes();
    let bytes = [PREFIX, &run, &address.ip().octets(), &address.port().to_be_bytes()].concat();
    let mut name = sockaddr_un { sun_family: AF_UNIX as sa_family_t, sun_path: [0; 108] };
    name.sun_path.iter_mut().zip(bytes).for_each(|(place, byte)| *place = byte as _);
    unsafe { call(fd, (&raw const name).cast(), NAME_BYTES) }
}

unsafe fn internet(address: *const sockaddr) -> Option<SocketAddrV4> {
    let address = unsafe { (c_int::from((*address).sa_family) == AF_INET).then(|| *address.cast::<sockaddr_in>()) }?;
    Some(SocketAddrV4::new(u32::from_be(address.sin_addr.s_addr).into(), u16::from_be(address.sin_port)))
}

/// Calls a function that returns a socket's name, and gives the caller the address that it stands for.
unsafe fn as_address(
    to: *mut sockaddr,
    space: *mut socklen_t,
    call: impl FnOnce(*mut sockaddr, *mut socklen_t) -> c_int,
) -> c_int {
    let mut name = unsafe { mem::zeroed::<sockaddr_un>() };
    let mut bytes = size_of::<sockaddr_un>() as socklen_t;
    let result = call((&raw mut name).cast(), &raw mut bytes);
    if result < 0 || to.is_null() {
        return result;
    }
    let path = name.sun_path.map(|byte| byte.to_ne_bytes()[0]);
    let address = match path[ADDRESS_AT..] {
        [a, b, c, d, high, low, ..] if path.starts_with(PREFIX) => Some(sockaddr_in {
            sin_family: AF_INET as sa_family_t,
            sin_port: u16::from_ne_bytes([high, low]),
            sin_addr: libc::in_addr { s_addr: u32::from_ne_bytes([a, b, c, d]) },
            sin_zero: [0; 8],
        }),
        _ => None,
    };
    let (from, bytes) = match &address {
        Some(address) => (ptr::from_ref(address).cast::<u8>(), size_of::<sockaddr_in>() as socklen_t),
        None => ((&raw const name).cast(), bytes),
    };
    unsafe { to.cast::<u8>().copy_from(from, space.replace(bytes).min(bytes) as usize) };
    result
}

#[unsafe(no_mangle)]
extern "C" fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int {
    let real = unsafe { real!(socket(c_int, c_int, c_int) -> c_int) };
    match domain {
        AF_INET if kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK) == libc::SOCK_STREAM => unsafe {
            real(AF_UNIX, kind, 0)
        },
        AF_INET | AF_INET6 => fail(libc::EAFNOSUPPORT),
        _ => unsafe { real(domain, kind, protocol) },
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn bind(fd: c_int, address: *const sockaddr, bytes: socklen_t) -> c_int {
    unsafe {
        let real = real!(bind(c_int, *const sockaddr, socklen_t) -> c_int);
        internet(address).map_or_else(|| real(fd, address, bytes), |address| with_name(real, fd, address))
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn connect(fd: c_int, address: *const sockaddr, bytes: socklen_t) -> c_int {
    unsafe {
        let real = real!(connect(c_int, *const sockaddr, socklen_t) -> c_int);
        let Some(address) = internet(address) else { return real(fd, address, bytes) };
        let bind = real!(bind(c_int, *const sockaddr, socklen_t) -> c_int);
        if !(FIRST_FREE_PORT..=u16::MAX).any(|port| with_name(bind, fd, SocketAddrV4::new(*OWN, port)) == 0) {
            return fail(libc::EADDRNOTAVAIL);
        }
        let result = with_name(real, fd, address);
        stir(fd);
        result
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn accept4(fd: c_int, address: *mut sockaddr, space: *mut socklen_t, flags: c_int) -> c_int {
    unsafe {
        let real = real!(accept4(c_int, *mut sockaddr, *mut socklen_t, c_int) -> c_int);
        as_address(address, space, |name, bytes| real(fd, name, bytes, flags))
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getsockname(fd: c_int, address: *mut sockaddr, space: *mut socklen_t) -> c_int {
    unsafe {
        let real = real!(getsockname(c_int, *mut sockaddr, *mut socklen_t) -> c_int);
        as_address(address, space, |name, bytes| real(fd, name, bytes))
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getpeername(fd: c_int, address: *mut sockaddr, space: *mut socklen_t) -> c_int {
    unsafe {
        let real = real!(getpeername(c_int, *mut sockaddr, *mut socklen_t) -> c_int);
        as_address(address, space, |name, bytes| real(fd, name, bytes))
    }
}

/// The options of TCP and IP have no effect.
#[unsafe(no_mangle)]
unsafe extern "C" fn setsockopt(fd: c_int, level: c_int, name: c_int, value: *const c_void, bytes: socklen_t) -> c_int {
    match level {
        libc::SOL_SOCKET => unsafe {
            real!(setsockopt(c_int, c_int, c_int, *const c_void, socklen_t) -> c_int)(fd, level, name, value, bytes)
        },
        _ => 0,
    }
}
