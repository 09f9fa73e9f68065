//! The size of a host's memory budget, and the settings whose defaults follow it (docs/operating/sizing.md).

use std::{fs, path::Path};

use telegraft_ports::memory::Holder;

use super::Settings;

const MIB: u64 = 1 << 20;
/// The smallest budget, in bytes.
pub(super) const BUDGET_MIN: u64 = 128 * MIB;
/// The budget on a system that does not tell its memory, in bytes.
const BUDGET_UNKNOWN: u64 = 16 << 30;
/// Bytes of the budget for each machine that may be open.
const OPEN_MACHINE_BYTES: u64 = 2 * MIB;

impl Settings {
    /// The memory that this host may use, in bytes.
    pub fn memory_budget(&self) -> u64 {
        match self.memory_max {
            0 => available_memory(Path::new("/")).unwrap_or(BUDGET_UNKNOWN).max(BUDGET_MIN),
            set => set,
        }
    }

    /// Lowers the defaults that are too large for the memory budget. `is_set` says whether the operator has set a key.
    ///
    /// The results are rounded down to whole MiB. They do not fall below what the check of the overload settings
    /// demands: room for a connection's largest request, and for three such connections.
    pub(super) fn fit_to_memory(&mut self, is_set: impl Fn(&str) -> bool) {
        let total = self.memory_budget().max(BUDGET_MIN);
        if !is_set("overload.memory_max") {
            let overload = &mut self.overload;
            let share = Holder::Waiting.share_of(total);
            if !is_set("overload.connection_memory_max") {
                let least = self.requests.payload_bytes_max.saturating_mul(2).saturating_add(MIB);
                overload.connection_memory_max = overload.connection_memory_max.min(least.max(share / 3 / MIB * MIB));
            }
            let least = overload.connection_memory_max.saturating_mul(3);
            overload.memory_max = overload.memory_max.min(least.max(share / MIB * MIB));
        }
        if !is_set("events.memory_max") {
            self.events.memory_max = Holder::Subscribers.share_of(total) / MIB * MIB;
        }
        if !is_set("machine.open_max") {
            let fitting = usize::try_from(total / OPEN_MACHINE_BYTES).unwrap_or(usize::MAX);
            self.machine.open_max = self.machine.open_max.min(fitting);
        }
    }
}

/// The computer's memory or the lowest limit of this process's control groups (cgroups(7)), whichever is less, in
/// bytes. `None` if the system tells neither. `root` is `/`, except in tests.
fn available_memory(root: &Path) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let memory = read("proc/meminfo".as_ref());
    let groups = read("proc/self/cgroup".as_ref());
    let kibibytes =
        memory.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok());
    let mut limits: Vec<u64> = kibibytes.map(|kibibytes: u64| kibibytes << 10).into_iter().collect();
    for (controllers, group) in groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':')) {
        let (mount, files): (_, &[_]) = match controllers {
            // A line without controllers is that of cgroup v2. Version 1 has a hierarchy of its own for memory.
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|one| one == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        // The limits of all parent groups apply too. Also, a container may have its own group mounted as the root,
        // although `group` is the path that the computer knows it by.
        for folder in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = |file| read(&Path::new(mount).join(folder).join(file)).trim().parse::<u64>().ok();
            limits.extend(files.iter().filter_map(limit));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{Sources, load};

    #[test]
    fn the_lowest_limit_of_the_computer_and_the_control_groups_counts() {
        let root = tempfile::tempdir().unwrap();
        let after = |path: &str, text: &str| {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), text).unwrap();
            available_memory(root.path())
        };
        assert_eq!(after("proc/self/cgroup", "4:cpu,memory:/docker/1\n0::/a.slice/b.service\n"), None);
        assert_eq!(after("proc/meminfo", "MemTotal:   8 kB\nMemFree: 1 kB\n"), Some(8192));
        assert_eq!(after("sys/fs/cgroup/a.slice/b.service/memory.max", "max\n"), Some(8192));
        assert_eq!(after("sys/fs/cgroup/a.slice/memory.max", "5000\n"), Some(5000));
        assert_eq!(after("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n"), Some(4000));
    }

    #[test]
    fn defaults_follow_the_budget_and_set_values_stay() {
        let of = |flags: &[(&str, &str)]| {
            let flags = flags.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
            let Settings { overload, events, machine, .. } =
                load(&Sources { flags, ..Sources::default() }).unwrap().settings;
            [
                overload.memory_max / MIB,
                overload.connection_memory_max / MIB,
                events.memory_max / MIB,
                machine.open_max as u64,
            ]
        };
        let small = ("memory_max", "512MiB");
        assert_eq!(of(&[("memory_max", "8GiB")]), [512, 130, 256, 1_000]);
        assert_eq!(of(&[small]), [64, 21, 32, 256]);
        assert_eq!(of(&[small, ("overload.memory_max", "1GiB"), ("machine.open_max", "900")]), [1_024, 130, 32, 900]);
        assert_eq!(of(&[small, ("overload.connection_memory_max", "100MiB")]), [300, 100, 32, 256]);
        assert_eq!(of(&[small, ("requests.payload_bytes_max", "32MiB")]), [195, 65, 32, 256]);
    }
}
