//! The limits of one instance and its calls, except those of SQL.

use telegraft_ports::Limits;

/// The limits of one call. They decide results, so they are part of the machine's replicated limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstanceLimits {
    /// Wasm fuel of one call, about one unit per instruction. Instantiation is not counted.
    pub fuel: u64,
    /// Linear memory of one instance, in bytes. Growing beyond it ends the call.
    pub memory_bytes: u64,
    /// Maximum bytes of one reply.
    pub reply_bytes: u64,
}

impl InstanceLimits {
    /// The limits for the inspection of modules, and the defaults of a machine.
    pub const DEFAULT: InstanceLimits = Self::from_limits(Limits::DEFAULT);

    const fn from_limits(Limits { fuel, memory_bytes, reply_bytes, .. }: Limits) -> Self {
        Self { fuel, memory_bytes, reply_bytes }
    }
}

impl From<Limits> for InstanceLimits {
    fn from(limits: Limits) -> Self {
        Self::from_limits(limits)
    }
}

/// Maximum bytes that one guest call may pass to the host, in all its calls of imports together, and in each of them
/// before the bytes are copied (Wasmtime's own count is per host call). Exceeding the maximum ends the call: a list of
/// many values that all point to the same long string, or the same long text a million times, is cheap in the guest and
/// expensive in the host.
pub(crate) const HOSTCALL_BYTES_MAX: usize = 256 << 20;
