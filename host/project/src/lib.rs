//! A project's file, and the planning of its deployments (docs/modules/projects.md), without any I/O or clock.
//! `host/reconciler` observes a cluster and carries out the steps.
//!
//! [`draft`] and [`plan_submission()`] turn a request into a revision. [`plan()`] compares a revision with the cluster.
//! Each step follows from the cluster's state, so the plan after an interruption has just the rest, and an empty one
//! means success. A *history* is the revisions that the cluster keeps of a project, the newest first.
//!
//! A revision may *defer* machines. Its plans then leave them out, and [`catch_up`] plans for each of them afterward.
//!
//! | module | owns |
//! |---|---|
//! | [`mod@file`] | `telegraft.toml`, from its text to a manifest |
//! | `manifest` | which manifests are valid |
//! | `history` | what earlier revisions say, and where a rollback leads |
//! | `request` | the revision that a request asks for |
//! | `submission` | what a new revision takes from the cluster, and whether it is needed |
//! | `identities` | which changes of sign-in give users other ids |
//! | `gains` | which access a plan would give back, although nobody has asked for that |
//! | `observed` | the cluster's state |
//! | `plan`, `steps` | what differs between a revision and the cluster, and what stops a deployment |
//! | `trials` | the dry runs of a plan |
//! | [`losses`] | the verdict on any change of a module |
//! | `differences`, `edits`, `pending_work`, `value_changes`, `text` | texts for people |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod differences;
mod edits;
pub mod file;
mod gains;
mod history;
mod identities;
pub mod losses;
mod manifest;
mod observed;
mod pending_work;
mod plan;
mod request;
mod steps;
mod submission;
mod text;
mod trials;
mod value_changes;

pub use differences::differences;
pub use edits::{describe_edited_migration, describe_newer_data};
pub use gains::access_obstacle;
pub use history::{machines_left_behind, machines_of, owed_machines, rollback_target};
pub use identities::identity_obstacle;
pub use manifest::check_manifest;
pub use observed::{ObservedCluster, ObservedMachine};
pub use pending_work::describe_pending_work;
pub use plan::{Plan, catch_up, drift, plan};
pub use request::{DraftError, draft};
pub use steps::{AccessSteps, Change, Step};
pub use submission::{PlannedRevision, plan_submission};
pub use text::list_names;
pub use trials::{Trial, describe_effects, no_downgrade_message};
pub use value_changes::{describe_loss, describe_value_change, total_value_changes};
