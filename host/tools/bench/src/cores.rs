//! Divides this computer's cores between the clients and the hosts of an own cluster. On shared cores, more load leaves
//! the hosts less time, and the clients cannot send what they should.

/// The numbers of the cores on which each side runs.
pub struct Cores {
    pub hosts: Vec<usize>,
    pub clients: Vec<usize>,
}

impl Cores {
    /// Gives the clients a core for each of their threads, and the hosts the others. `None` if none would be left.
    pub fn divided(client_threads: usize) -> Option<Self> {
        let mut hosts = system::allowed();
        let clients = hosts.split_off(hosts.len().checked_sub(client_threads).filter(|left| *left > 0)?);
        Some(Self { hosts, clients })
    }
}

pub use system::{allowed, move_to};

#[cfg(target_os = "linux")]
mod system {
    use nix::{
        errno::Errno,
        sched::{CpuSet, sched_getaffinity, sched_setaffinity},
        unistd::Pid,
    };

    pub fn allowed() -> Vec<usize> {
        let Ok(set) = sched_getaffinity(Pid::this()) else { return Vec::new() };
        (0..CpuSet::count()).filter(|core| set.is_set(*core) == Ok(true)).collect()
    }

    /// Moves all threads of a process to these cores. The threads and processes that it starts later run there too.
    pub fn move_to(process: u32, cores: &[usize]) -> std::io::Result<()> {
        let mut set = CpuSet::new();
        cores.iter().try_for_each(|core| set.set(*core))?;
        for thread in std::fs::read_dir(format!("/proc/{process}/task"))? {
            let Ok(id) = thread?.file_name().to_string_lossy().parse() else { continue };
            match sched_setaffinity(Pid::from_raw(id), &set) {
                // The thread may have ended meanwhile.
                Ok(()) | Err(Errno::ESRCH) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    pub fn allowed() -> Vec<usize> {
        Vec::new()
    }

    pub fn move_to(_: u32, _: &[usize]) -> std::io::Result<()> {
        Ok(())
    }
}
