//! Reads information about processes from the kernel (proc(5)): CPU times, written bytes, memory, and the file system
//! of their data.

use std::{fs, path::Path};

/// Clock ticks per second in /proc/PID/stat (USER_HZ): the same on every supported architecture,
/// whatever the kernel's timer frequency is.
const TICKS_PER_SECOND: f64 = 100.0;

/// What a process has used.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// CPU time, including the kernel's part.
    pub cpu_seconds: f64,
    /// Bytes of the pages that it has changed to be written to a disk; `None` if the kernel does not count them.
    pub disk_bytes: Option<u64>,
    /// Memory that it has in RAM now.
    pub memory_mb: u64,
    /// The part of it that is not mapped files, such as the program. Processes share those, and the kernel can drop
    /// them.
    pub own_memory_mb: u64,
}

impl Usage {
    /// What a process has used since its start. `None` if it has ended, or if the system has no /proc.
    pub fn of_process(pid: u32) -> Option<Self> {
        let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
        let status = read("status")?;
        let megabytes = |name| Some(field(&status, name)? * 1024 / 1_000_000);
        Some(Self {
            cpu_seconds: cpu_time(&read("stat")?, OWN_TIME_FIELDS)?,
            disk_bytes: read("io").and_then(|io| field(&io, "write_bytes:")),
            memory_mb: megabytes("VmRSS:")?,
            own_memory_mb: megabytes("RssAnon:").or_else(|| megabytes("VmRSS:"))?,
        })
    }

    /// The CPU time of a process and its children, without the other figures. `None` like [`Self::of_process`].
    pub fn of_family(pid: u32) -> Option<Self> {
        let own = cpu_time(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?, FAMILY_TIME_FIELDS)?;
        let parent = pid.to_string();
        let stats =
            fs::read_dir("/proc").ok()?.filter_map(|entry| fs::read_to_string(entry.ok()?.path().join("stat")).ok());
        let children =
            stats.filter(|stat| fields_from(stat, 4).and_then(|mut fields| fields.next()) == Some(parent.as_str()));
        Some(Self {
            cpu_seconds: own + children.filter_map(|stat| cpu_time(&stat, FAMILY_TIME_FIELDS)).sum::<f64>(),
            ..Self::default()
        })
    }

    /// What the process has used since `before`.
    pub fn since(self, before: Self) -> Self {
        let disk_bytes = self.disk_bytes.zip(before.disk_bytes).map(|(now, before)| now.saturating_sub(before));
        Self { cpu_seconds: self.cpu_seconds - before.cpu_seconds, disk_bytes, ..self }
    }

    /// The CPU use in percent of one core, if this was used in so many seconds.
    pub fn cpu_percent(self, seconds: f64) -> f64 {
        (self.cpu_seconds / seconds * 10_000.0).round() / 100.0
    }
}

/// What each process has used between two samples; `None` for one that did not run at both.
pub fn usage_between(before: &[Option<Usage>], after: &[Option<Usage>]) -> Vec<Option<Usage>> {
    before.iter().zip(after).map(|(before, after)| Some((*after)?.since((*before)?))).collect()
}

/// The number in the line that begins with `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_ascii_whitespace().next()?.parse().ok())
}

/// The fields of /proc/PID/stat from the one with this number on. The second field, the program's name in parentheses,
/// may contain anything.
fn fields_from(stat: &str, number: usize) -> Option<impl Iterator<Item = &str>> {
    Some(stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(number - 3))
}

/// How many CPU times of /proc/PID/stat are summed. The first two are the user and system time of the process, and the
/// next two are those of its children that have ended.
const OWN_TIME_FIELDS: usize = 2;
const FAMILY_TIME_FIELDS: usize = 4;

/// The sum of so many CPU times, in seconds.
fn cpu_time(stat: &str, times: usize) -> Option<f64> {
    let mut fields = fields_from(stat, 14)?;
    let ticks: Option<u64> = (0..times).map(|_| fields.next()?.parse::<u64>().ok()).sum();
    Some(ticks? as f64 / TICKS_PER_SECOND)
}

/// The type of a folder's file system, for example `ext4`. `None` if it cannot be determined.
pub fn file_system(folder: &Path) -> Option<String> {
    let folder = fs::canonicalize(folder).ok()?;
    file_system_in(&fs::read_to_string("/proc/mounts").ok()?, &folder)
}

/// The type of the mount with the longest path that contains the folder. Of equal paths the last one counts, because it
/// hides the others.
fn file_system_in(mounts: &str, folder: &Path) -> Option<String> {
    mounts
        .lines()
        .filter_map(|line| {
            let mut fields = line.split_ascii_whitespace().skip(1);
            Some((fields.next()?, fields.next()?))
        })
        .filter(|(at, _)| folder.starts_with(at))
        .max_by_key(|(at, _)| at.len())
        .map(|(_, kind)| kind.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_name_with_parentheses_and_blanks_is_skipped() {
        let stat = "42 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 150 50 30 20 20";
        assert_eq!((cpu_time(stat, OWN_TIME_FIELDS), cpu_time(stat, FAMILY_TIME_FIELDS)), (Some(2.0), Some(2.5)));
        assert_eq!(cpu_time("42 (a) S 1", OWN_TIME_FIELDS), None);
        assert_eq!(cpu_time("", OWN_TIME_FIELDS), None);
    }

    #[test]
    fn the_times_of_this_process_can_be_read() {
        assert!(Usage::of_process(std::process::id()).unwrap().memory_mb > 0);
        assert!(Usage::of_process(u32::MAX).is_none());
        assert_eq!(field("cancelled_write_bytes: 1\nwrite_bytes: 4096\n", "write_bytes:"), Some(4_096));
    }

    #[test]
    fn percent_is_of_one_core() {
        let at = |cpu_seconds| Some(Usage { cpu_seconds, ..Usage::default() });
        let used = usage_between(&[at(1.0), at(0.0), at(0.0)], &[at(1.1), at(20.0), None]);
        let percents: Vec<_> = used.into_iter().map(|used| Some(used?.cpu_percent(10.0))).collect();
        assert_eq!(percents, [Some(1.0), Some(200.0), None]);
    }

    #[test]
    fn the_nearest_mount_is_used() {
        let mounts = "a / ext4 rw\nb /tmp tmpfs rw\nc /tmp/x xfs rw\nd /tmp/x btrfs rw\n";
        let kind = |folder| file_system_in(mounts, Path::new(folder));
        assert_eq!(kind("/tmp/y").as_deref(), Some("tmpfs"));
        assert_eq!(kind("/tmp/x/z").as_deref(), Some("btrfs"));
        assert_eq!(kind("/tmpfoo").as_deref(), Some("ext4"));
    }
}
