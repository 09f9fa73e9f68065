//! Managed certificates (docs/operating/tls.md). The directory stores a cluster's two CAs, and each host keeps a copy
//! with which it signs its own certificates. So a renewal needs no other host, and a rotation needs no particular one.
//!
//! | file | owns |
//! |---|---|
//! | `setup` | how a host that starts gets its credentials |
//! | `credentials`, `renewal` | this host's credentials and certificates; when it signs new ones |
//! | `store` | the CAs in the directory, and their encryption |
//! | `founding` | that the directory gets its first CAs and tokens |
//! | `credentials_sync`, `announcement` | that this host follows the directory's CAs; what it tells the others of that |
//! | `progress` | which hosts do not use a CA yet |
//! | `rotation`, `invitation_cleanup` | the duties: rotating and retiring CAs; removing old invitations |
//! | `enrollments` | the answer to a host that enrolls |
//! | `requests` | the answers to operators |
//! | `reports` | conditions and metrics |

#![deny(unsafe_code)]

mod announcement;
mod credentials;
mod credentials_sync;
pub mod enrollments;
mod founding;
mod invitation_cleanup;
mod progress;
mod renewal;
mod reports;
pub mod requests;
mod rotation;
pub mod setup;
mod store;

use std::sync::Arc;

use telegraft_server_base::telemetry::page::Page;
use telegraft_server_cluster::machines::{
    Feature, Machines,
    problems::{Problems, ReportScope},
};

pub use self::store::AuthorityStore;
use self::{
    announcement::Announcer, credentials_sync::CredentialsSync, founding::Founder,
    invitation_cleanup::InvitationCleanup, rotation::Rotation,
};

/// The feature of managed certificates. Every host has it, because its cluster may move to them at any time.
pub struct AuthoritiesFeature(pub AuthorityStore);

impl Feature for AuthoritiesFeature {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        let store = &self.0;
        let directory = &machines.directory;
        let controllers = &machines.controllers;
        controllers.start(Rotation { directory: directory.clone(), store: store.clone() });
        controllers.start(InvitationCleanup(directory.clone()));
        let Some(own) = &store.own else { return };
        own.start_as_member(&machines.host);
        controllers.start(Announcer::new(machines.host.clone(), own.clone()));
        controllers.start(Founder { directory: directory.clone(), store: store.clone(), own: own.clone() });
        controllers.start(CredentialsSync { directory: directory.clone(), store: store.clone(), own: own.clone() });
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        match subject {
            ReportScope::Host => problems.conditions.extend(reports::host_condition(&machines.host, &self.0)),
            ReportScope::Cluster => {
                problems.conditions.extend(reports::rotation_conditions(&machines.host));
                problems.conditions.extend(reports::recovery_file_condition(&machines.host, &self.0));
            }
            ReportScope::Machine(_) => {}
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        reports::add_metrics(&machines.host, &self.0, page);
    }
}
