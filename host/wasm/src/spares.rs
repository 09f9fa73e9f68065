//! The restored instances of a host, which wait for their next call. A restored instance is a fresh one, so all
//! machines with its module share it, for writes and for reads. Nothing here affects a result.

use std::{collections::BTreeMap, mem, sync::Arc};

use parking_lot::Mutex;
use telegraft_ports::{
    CallAbort, Digest,
    memory::{HOST, Holder, MemoryReservation},
};

use crate::{
    engine::SPARE_INSTANCES_MAX,
    instance::Guest,
    limits::InstanceLimits,
    pages::PageMap,
    prepared::PreparedModule,
    restore::MemoryImage,
    slots::{Capacity, CapacityShare},
};

/// Maximum bytes of all waiting instances and of their modules' images. Further calls get new instances.
const BYTES_MAX: usize = 256 << 20;

/// Bytes that an instance counts in addition to the pages that it has written. They cover its tables and Wasmtime's
/// data, and bound the number of instances.
const INSTANCE_BYTES: usize = BYTES_MAX / SPARE_INSTANCES_MAX as usize;

/// What an instance's tables and Wasmtime's data count in the host's memory budget, in bytes.
const TABLES_BYTES: usize = 256 << 10;

/// Bytes of [`BYTES_MAX`] that images must leave free, because an image is useless without instances.
const INSTANCE_RESERVE_BYTES: usize = BYTES_MAX / 4;

/// The number of new instances at which a module gets an image. Copying one takes as long as several instantiations, so
/// a module with rare calls is faster without.
const IMAGE_AT_INSTANCE: u64 = 4;

/// After this many new instances without a restore, only one in this many is made restorable, which takes time. The
/// module's calls probably all grow its memory.
const RESTORE_ATTEMPTS: u64 = 16;

/// The restored instances of all modules.
pub(crate) struct InstancePool {
    modules: Mutex<BTreeMap<Digest, ModulePool>>,
    room: Capacity,
    pages: PageMap,
}

/// A module that has had calls lately.
#[derive(Default)]
struct ModulePool {
    image: Option<Arc<MemoryImage>>,
    /// The most recently used last.
    spares: Vec<SpareInstance>,
    /// Number of new instances since the last restore.
    new_instance_count: u64,
    /// Whether it has had no call since the last [`InstancePool::drop_idle`].
    idle: bool,
}

struct SpareInstance {
    guest: Guest,
    /// Whether it has had no call since the last [`InstancePool::drop_idle`].
    idle: bool,
    _share: (CapacityShare, MemoryReservation),
}

impl InstancePool {
    pub(crate) fn new() -> InstancePool {
        InstancePool { modules: Mutex::default(), room: Capacity::new(BYTES_MAX), pages: PageMap::open() }
    }

    /// A fresh instance: a restored one, or else a new one.
    pub(crate) fn take(
        &self,
        prepared: &PreparedModule,
        limits: InstanceLimits,
        label: Arc<str>,
    ) -> Result<Guest, CallAbort> {
        if prepared.functions.parts.is_empty() {
            let default_fuel = None;
            return Guest::instantiate(prepared, limits, label, default_fuel);
        }
        let (image, new_instance_count) = {
            let mut modules = self.modules.lock();
            let module = modules.entry(prepared.digest).or_default();
            module.idle = false;
            // An instance with more memory than this call's limit could not be instantiated, so a restored one must not
            // be used.
            let fits = |spare: &mut SpareInstance| spare.guest.memory_bytes() as u64 <= limits.memory_bytes;
            if let Some(SpareInstance { mut guest, .. }) = module.spares.pop_if(fits) {
                guest.assign(limits, label);
                return Ok(guest);
            }
            module.new_instance_count += 1;
            (module.image.clone(), module.new_instance_count)
        };
        let default_fuel = None;
        let mut guest = Guest::instantiate(prepared, limits, label, default_fuel)?;
        match image {
            Some(image)
                if new_instance_count < RESTORE_ATTEMPTS || new_instance_count.is_multiple_of(RESTORE_ATTEMPTS) =>
            {
                guest.make_restorable(prepared.digest, image, &self.pages)
            }
            // The instance that provides the image is not made restorable: copying has mapped all of its pages, which
            // would slow each restore.
            None if new_instance_count % RESTORE_ATTEMPTS == IMAGE_AT_INSTANCE
                && self.pages.covers(guest.memory_bytes()) =>
            {
                let image = guest.capture_image(&self.room, INSTANCE_RESERVE_BYTES);
                if let Some((module, image)) = self.modules.lock().get_mut(&prepared.digest).zip(image) {
                    module.image = Some(Arc::new(image));
                    module.new_instance_count = 0;
                }
            }
            _ => (),
        }
        Ok(guest)
    }

    /// Restores an instance and keeps it, if it can be restored and there is room.
    pub(crate) fn give_back(&self, mut guest: Guest) {
        if self.room.free() < INSTANCE_BYTES {
            return;
        }
        let Some((digest, own_bytes)) = guest.restore(&self.pages) else { return };
        let held = HOST.reserve_for_cache(Holder::Instances, (TABLES_BYTES + own_bytes) as u64);
        let reserve = 0;
        let Some(share) = self.room.take(INSTANCE_BYTES + own_bytes, reserve).zip(held) else { return };
        if let Some(module) = self.modules.lock().get_mut(&digest) {
            module.new_instance_count = 0;
            module.spares.push(SpareInstance { guest, idle: false, _share: share });
        }
    }

    /// Drops the instances and the images that were not used since the previous call of this function.
    pub(crate) fn drop_idle(&self) {
        let mut modules = self.modules.lock();
        let idle_modules: Vec<_> = modules.extract_if(.., |_, module| mem::replace(&mut module.idle, true)).collect();
        let mut idle_spares = Vec::new();
        for module in modules.values_mut() {
            idle_spares.extend(module.spares.extract_if(.., |spare| mem::replace(&mut spare.idle, true)));
        }
        // Dropping instances takes time, so the lock is released first.
        drop(modules);
        drop((idle_modules, idle_spares));
    }

    /// The bytes that instances and images count now.
    pub(crate) fn bytes(&self) -> usize {
        BYTES_MAX - self.room.free()
    }
}
