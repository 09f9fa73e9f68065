//! Permissions, the built-in roles that bundle them, and grants, which give a role on some or all machines.

use std::fmt;

use telegraft_proto::Selector;

/// Something that a caller may be allowed to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Learn which methods a machine has. Every role has this permission.
    Describe,
    /// Send reads to a module.
    Read,
    /// Send writes to a module.
    Write,
    /// Create a machine by a first write, where a template allows that.
    Create,
    /// Read all of a machine's data with SQL.
    Sql,
    /// Change a machine's rows without its module: with SQL, and by imports.
    Repair,
    /// See status, modules, limits, history and logs.
    Inspect,
    /// Upload, try, activate, roll back and remove modules.
    Modules,
    /// Create, rename and drop machines, set their limits, take snapshots, rebuild replicas, transfer leadership.
    Machines,
    /// Take backups.
    Backup,
    /// Create machines from backups.
    Restore,
    /// Create the cluster, and change its hosts. Only for the whole cluster.
    Hosts,
    /// Read the audit log. Only for the whole cluster.
    Audit,
    /// Change tokens, grants, roles, signers and webhooks. Only for the whole cluster.
    Access,
    /// Drop a machine by a module's outgoing call. No built-in role has this permission.
    Drop,
}

use Permission::{
    Access, Audit, Backup, Create, Describe, Hosts, Inspect, Machines, Modules, Read, Repair, Restore, Sql, Write,
};

use crate::features::ClusterFeature;

/// The name of the role that has all permissions of clients.
pub const ADMIN_ROLE: &str = "admin";

/// The roles that every cluster has, with their permissions.
pub const BUILT_IN_ROLES: [(&str, &[Permission]); 6] = [
    ("read", &[Read]),
    ("write", &[Read, Write]),
    ("author", &[Read, Write, Sql, Inspect, Modules]),
    ("operator", &[Inspect, Machines, Hosts]),
    ("backup", &[Inspect, Backup]),
    (
        ADMIN_ROLE,
        &[Read, Write, Create, Sql, Repair, Inspect, Modules, Machines, Backup, Restore, Hosts, Audit, Access],
    ),
];

/// Maximum length of a role's name, in bytes.
const ROLE_BYTES_MAX: usize = 64;
/// Maximum length of the machines of a grant, in bytes: a name and a star.
const MACHINES_BYTES_MAX: usize = 129;

impl Permission {
    /// The permissions that a role may list.
    pub const LISTED: [Self; 14] = [
        Read,
        Write,
        Create,
        Self::Drop,
        Sql,
        Repair,
        Inspect,
        Modules,
        Machines,
        Backup,
        Restore,
        Hosts,
        Audit,
        Access,
    ];

    /// The permission's name in roles and messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Describe => "describe",
            Read => "read",
            Write => "write",
            Create => "create",
            Self::Drop => "drop",
            Sql => "sql",
            Repair => "repair",
            Inspect => "inspect",
            Modules => "modules",
            Machines => "machines",
            Backup => "backup",
            Restore => "restore",
            Hosts => "hosts",
            Audit => "audit",
            Access => "access",
        }
    }

    /// The feature level from which on a custom role may list this permission.
    #[must_use]
    pub fn level(self) -> u32 {
        match self {
            Create => ClusterFeature::Templates.level(),
            Repair => ClusterFeature::DataRepair.level(),
            Self::Drop => ClusterFeature::MachineDrops.level(),
            _ => 0,
        }
    }

    /// Whether only a grant for the whole cluster gives this permission.
    #[must_use]
    pub fn is_cluster_wide(self) -> bool {
        matches!(self, Hosts | Audit | Access)
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A role for the whole cluster (`ROLE`), for one machine (`ROLE@NAME`), or for all machines whose names begin with a
/// prefix (`ROLE@PREFIX*`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant<'a> {
    /// The role's name.
    pub role: &'a str,
    /// What follows the `@`; `None` for the whole cluster.
    pub machines: Option<&'a str>,
}

impl<'a> Grant<'a> {
    /// Splits a grant into its parts, without checking them.
    #[must_use]
    pub fn split(text: &'a str) -> Self {
        match text.split_once('@') {
            Some((role, machines)) => Self { role, machines: Some(machines) },
            None => Self { role: text, machines: None },
        }
    }

    /// Parses a grant. The role need not exist.
    ///
    /// # Errors
    ///
    /// Returns a message that says what a grant looks like.
    pub fn parse(text: &'a str) -> Result<Self, String> {
        let grant = Self::split(text);
        if is_role_name(grant.role) && grant.machines.is_none_or(is_valid_selector) {
            return Ok(grant);
        }
        let shown = telegraft_ports::truncate_text(text, ROLE_BYTES_MAX + MACHINES_BYTES_MAX);
        Err(format!("{shown:?} is not a grant: write ROLE, ROLE@MACHINE or ROLE@PREFIX*, in lowercase"))
    }

    /// Whether the grant applies to a machine.
    #[must_use]
    pub fn covers(self, machine: &str) -> bool {
        self.machines.is_none_or(|machines| Selector(machines).covers(machine))
    }
}

fn is_valid_selector(machines: &str) -> bool {
    let in_name = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_./".contains(&byte);
    (1..=MACHINES_BYTES_MAX).contains(&machines.len())
        && Selector(machines).prefix().unwrap_or(machines).bytes().all(in_name)
}

/// Checks a text that stands for one machine, or for all with a prefix.
///
/// # Errors
///
/// Says what such a text looks like.
pub fn check_machines(machines: &str) -> Result<(), String> {
    if is_valid_selector(machines) {
        return Ok(());
    }
    let shown = telegraft_ports::truncate_text(machines, MACHINES_BYTES_MAX);
    Err(format!("{shown:?} names no machines: write NAME, PREFIX* or *, in lowercase"))
}

/// All patterns that cover a machine, or all machines of a prefix, from the widest to the narrowest. For `ab`, these
/// are `*`, `a*`, `ab*` and `ab`.
pub(crate) fn covering_patterns(machines: &str) -> impl DoubleEndedIterator<Item = String> + use<> {
    let name = Selector(machines).prefix().unwrap_or(machines);
    let prefixes = (0..=name.len().min(MACHINES_BYTES_MAX)).filter_map(|end| Some(format!("{}*", name.get(..end)?)));
    prefixes.chain((name == machines).then(|| name.to_owned())).collect::<Vec<_>>().into_iter()
}

/// Whether a role may have this name.
pub(crate) fn is_role_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte);
    (1..=ROLE_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed)
}

/// The permissions of a built-in role.
pub(crate) fn built_in_permissions(role: &str) -> Option<&'static [Permission]> {
    BUILT_IN_ROLES.iter().find(|(name, _)| *name == role).map(|(_, permissions)| *permissions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_covers_one_machine_a_prefix_or_all() {
        let covered = |grant| ["main", "main2", "a/1", "a"].map(|name| Grant::parse(grant).unwrap().covers(name));
        assert_eq!(covered("read"), [true; 4]);
        assert_eq!(covered("read@*"), [true; 4]);
        assert_eq!(covered("read@main"), [true, false, false, false]);
        assert_eq!(covered("read@a/*"), [false, false, true, false]);
    }

    #[test]
    fn malformed_grants_are_refused() {
        for text in ["", "@main", "read@", "Read", "read@a*b", "read@**", "read@a@b", "read main", "read@A"] {
            assert!(Grant::parse(text).unwrap_err().contains("ROLE@MACHINE"), "{text}");
        }
    }

    #[test]
    fn a_prefix_covers_what_begins_with_it_and_a_name_only_itself() {
        let all = ["*", "a*", "a", "ab", "b*"];
        assert_eq!(all.map(|other| Selector("a*").covers(other)), [false, true, true, true, false]);
        assert_eq!(all.map(|other| Selector("a").covers(other)), [false, false, true, false, false]);
        assert_eq!(all.map(|other| Selector("a").overlaps(other)), [true, true, true, false, false]);
        assert_eq!((Selector("a**").prefix(), Selector("a**").stem()), (Some("a*"), "a"));
    }
}
