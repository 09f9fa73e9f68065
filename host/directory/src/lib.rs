//! The directory: a replicated state machine, built into the host, with the list of a cluster's hosts and machines, and
//! the modules that machines share. Every host has a replica.
//!
//! It records the hosts (ids, data folders, addresses, states) and the machines (names, Raft groups, and which hosts
//! should have replicas). Only the directory decides who is a member: a host that has lost its data has lost its
//! membership, and joins again as a new host.
//!
//! | module | what it is |
//! |---|---|
//! | `state` | the records, and queries over them |
//! | `features` | what a cluster may use only from a certain feature level on |
//! | `placement`, `candidates` | which hosts should have the replicas of a machine |
//! | `planner`, `healing` | which replicas should move, given what hosts report; how a plan changes the records |
//! | `certificates` | which peer certificate belongs to which member |
//! | `managed`, `managed_changes` | the CAs of a cluster with managed certificates, and who may join it; their commands |
//! | `commands` | what each command changes, and why it may be refused |
//! | `machine_names` | which names a machine may have |
//! | `roles` | permissions, built-in roles, and grants |
//! | `access` | tokens, the grants of certificates and machines, custom roles, and signers |
//! | `rules` | destinations, secrets and the settings of prefixes |
//! | `configuration`, `configuration_changes` | the keys of the hosts' configuration that the cluster stores; how they change |
//! | `confirmation` | that access records and rules grant access only after a majority has confirmed them |
//! | `projects` | what deployments own, and their routes and pages |
//! | `revisions`, `deployments` | which revisions are kept; how the deployment of one begins and ends |
//! | `recorded_revisions` | the revisions that stand for deployments by older command lines |
//! | `templates` | the module, the limits and the quota of the machines with a prefix |
//! | `prefix_quotas` | how much of the directory's capacity one prefix may use |
//! | `logins` | which logins of users have ended |
//! | `rotation` | the new secret of a token, and its overlap with the former one |
//! | `webhooks` | webhooks, and how their positions move |
//! | `cluster_modules` | the modules of prefixes, which the cluster keeps apart from any machine |
//! | `rollouts`, `rollout_outcomes` | how a rollout starts, stops and ends; what has become of its machines |
//! | `rollout_templates` | how a rollout changes the modules of templates, and back |
//! | `resumption` | the orders by which a halted machine continues |
//! | `sealing` | the intent to take a name away from a machine, and the epochs of names |
//! | `restored_voters` | the voters that a restored machine has so far |
//! | `holds` | which machines belong to a copy, and need a release |
//! | `former_names` | what a record keeps of its renames |
//! | `tombstones` | the records that were removed or rotated, which no restore may bring back |
//! | `records`, `restoration` | what backups have of the directory; how records come back |
//! | `unfinished_restores`, `restore_commands` | what restores of many machines still await; how one begins and ends |
//! | `tenures` | which machine had which name at which time |
//! | `restore_policy`, `saved_projects` | which version of each kind of record a restore gives; which revision |
//! | `audit`, `audit_events` | the audit log, and what it records of each command |
//! | `modules` | the files with the modules' bytes |
//! | `checksum` | the checksum of the SQLite file |
//! | `members` | the next step of a group from its current members to the wanted ones |
//! | `hosts` | which peers a host accepts, which replicas it has, and which changes of hosts it refuses |
//! | `machine` | the implementation of [`Machine`](telegraft_ports::Machine), durable in SQLite |
//!
//! Everything except `machine`, `checksum` and `modules` is pure: the same commands give the same records on every
//! host.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod access;
mod audit;
mod audit_events;
mod candidates;
mod certificates;
mod checksum;
mod cluster_modules;
mod commands;
mod configuration;
mod configuration_changes;
mod confirmation;
mod deployments;
mod features;
mod former_names;
mod healing;
mod holds;
mod hosts;
mod logins;
mod machine;
mod machine_names;
mod managed;
mod managed_changes;
mod members;
mod modules;
mod placement;
pub mod planner;
mod prefix_quotas;
mod projects;
mod recorded_revisions;
pub mod records;
mod restoration;
mod restore_commands;
mod restore_policy;
mod restored_voters;
mod resumption;
mod revisions;
mod roles;
mod rollout_outcomes;
mod rollout_templates;
mod rollouts;
mod rotation;
mod rules;
mod saved_projects;
mod sealing;
mod state;
mod templates;
pub mod tenures;
mod tombstones;
mod unfinished_restores;
mod webhooks;

pub use access::{AccessRecords, GRANTS_MAX, INVITATION_GRANT, is_invitation, kind_name};
pub use audit::{AUDIT_OUTCOME_DONE, AUDIT_RECORDS_MAX, AuditLog};
pub use audit_events::limits_detail;
pub use cluster_modules::{check_prefix, prefix_covers};
pub use commands::REPLICAS_DEFAULT;
pub use configuration::{ACCESS_REQUIRED_KEY, BACKUP_FOLDER_KEY, StoredConfiguration};
pub use confirmation::{Confirmation, RecordsVersion, SubscriptionPermissions};
pub use deployments::OWED_REASON_BYTES_MAX;
pub use features::{ClusterFeature, FEATURE_LEVEL};
pub use former_names::FORMER_NAMES_MAX;
pub use hosts::{GroupMembers, HostChangeRefusal, MembershipError, ReplicaAction, StoredReplica};
pub use logins::USER_BYTES_MAX;
pub use machine::{Directory, command, command_by, command_for_tenant};
pub use machine_names::machine_name_mistake;
pub use managed::RECOVERY_TOKEN;
pub use members::{LeaderView, Members, MembershipStep, first_leader};
pub use modules::ModuleFiles;
pub use prefix_quotas::{first_prefix, machines_charged_by};
pub use projects::{project_conflict, project_of, rule_of};
pub use recorded_revisions::recorded_revisions;
pub use restore_commands::{RESTORE_NAMES_PER_ENTRY_MAX, check_restore_beginning};
pub use restored_voters::record_after_voters_report;
pub use revisions::{REVISION_BYTES_MAX, has_full_manifest};
pub use roles::{ADMIN_ROLE, BUILT_IN_ROLES, Grant, Permission, check_machines};
pub use rollout_outcomes::{MachineOutcome, RolloutTally};
pub use rollouts::{is_same_rollout, prefixes_overlap, rollout_state_name, unknown_rollout_message};
pub use rotation::token_lifetime_us;
pub use rules::Rules;
pub use saved_projects::narrowed_project;
pub use state::{
    DIRECTORY_GROUP, MACHINES_MAX, MAIN_GROUP, MAIN_NAME, State, StoredModule, has_replica, is_on_all_hosts, may_vote,
};
pub use unfinished_restores::UnfinishedRestores;
pub use webhooks::{lag_us, old_secret, progress_in, request_bytes};
