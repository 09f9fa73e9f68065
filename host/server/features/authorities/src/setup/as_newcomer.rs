//! The start of a host that is no member. A join token wins over a recovery file, and that over `create`, so that a lost
//! host comes back with one more flag.

use std::time::SystemTime;

use futures::future::join_all;
use telegraft_config::managed::{
    AuthorityRole, HostCredentials, ManagedAuthority,
    enrollment::{self, EnrollmentError},
};
use telegraft_ports::chain;
use telegraft_server_member::folder::folder_lock::FolderLock;

use super::{
    admin_folder::AdminFolder,
    foundation::{Foundation, create_files, read_recovery_file},
    inputs::{Inputs, may_exist},
    mistake::{as_mistake, mistake},
    ticket::{CONNECT_TIMEOUT, Ticket},
};
use crate::store::descends_from;

/// The ways in which a host can become a member, besides credentials that it has.
#[derive(Default)]
pub(super) struct Prospects {
    pub(super) ticket: Option<Ticket>,
    /// What the host stores if `telegraft cluster init` creates a cluster with it.
    pub(super) foundation: Option<Foundation>,
    /// Whether the host has stored the credentials of a new cluster, and creates that now.
    pub(super) creates_at_once: bool,
}

/// Finds out how the host can become a member, and has it sign with the credentials that it has so far. `other_hosts`
/// are the peer addresses that it knows of.
pub(super) async fn prepare(
    inputs: &Inputs,
    lock: &mut FolderLock,
    other_hosts: &[String],
) -> anyhow::Result<Prospects> {
    let own = &inputs.own;
    let stored = match inputs.read_credentials() {
        Ok(stored) => stored,
        Err(_) if inputs.settings.has_join_token() || inputs.recovery_file().is_some() => None,
        Err(error) => {
            let advice = "this host's credentials are damaged: start it with `--join` and a token from \
                          `telegraft cluster invite`";
            return Err(error.context(advice));
        }
    };
    let enrolled = stored.clone().filter(|credentials| credentials.founding.is_none());
    if inputs.settings.has_join_token() {
        return with_join_token(inputs, enrolled);
    }
    if let Some(path) = inputs.recovery_file() {
        let file = read_recovery_file(path)?;
        let foundation = Foundation::from_recovery_file(own, &file)?;
        // Nothing is stored before `telegraft cluster init`, so the operator can still give the host another file.
        match enrolled.filter(|enrolled| descends_from(&enrolled.client_authority, &file.client_authority)) {
            Some(enrolled) => own.resume(enrolled)?,
            None => own.switch_to(foundation.credentials.clone())?,
        }
        let ticket = Some(Ticket::from_recovery_file(&file));
        return Ok(Prospects { ticket, foundation: Some(foundation), creates_at_once: false });
    }
    if let Some(folder) = inputs.admin_folder() {
        return with_admin_folder(inputs, &folder, stored, lock, other_hosts).await;
    }
    let credentials = stored.ok_or_else(|| anyhow::anyhow!("this host's credentials are gone: start it again"))?;
    own.resume(credentials.clone())?;
    if credentials.founding.is_none() {
        return Ok(Prospects::default());
    }
    let foundation = Foundation { credentials, keys: inputs.read_keys()?, cluster: String::new() };
    Ok(Prospects { foundation: Some(foundation), ..Prospects::default() })
}

/// A host that has enrolled before needs its token only if the cluster refuses those credentials.
fn with_join_token(inputs: &Inputs, enrolled: Option<HostCredentials>) -> anyhow::Result<Prospects> {
    let token = inputs.settings.read_join_token();
    let token = match enrolled {
        Some(enrolled) => {
            inputs.own.resume(enrolled)?;
            token.inspect_err(|error| tracing::warn!("this host has enrolled before: {}", chain(&**error))).ok()
        }
        None => Some(token.map_err(as_mistake)?),
    };
    Ok(Prospects { ticket: token.as_ref().map(Ticket::from_join_token), ..Prospects::default() })
}

/// Creates a cluster, continues an interrupted creation, or returns to the cluster that was created before.
async fn with_admin_folder(
    inputs: &Inputs,
    folder: &AdminFolder<'_>,
    stored: Option<HostCredentials>,
    lock: &mut FolderLock,
    other_hosts: &[String],
) -> anyhow::Result<Prospects> {
    let own = &inputs.own;
    let recovery_path = folder.recovery_file();
    let recovery = if may_exist(&recovery_path) { Some(read_recovery_file(&recovery_path)?) } else { None };
    let is_founding = stored.as_ref().is_some_and(|credentials| credentials.founding.is_some());
    let traces = Traces {
        has_recovery_file: recovery.is_some(),
        has_profile: may_exist(&folder.profile()),
        credentials: match (&stored, &recovery) {
            (None, _) => CredentialsTrace::None,
            (Some(_), _) if !is_founding => CredentialsTrace::Enrolled,
            (Some(stored), Some(file)) if stored.client_authority.pin() != file.client_authority.pin() => {
                CredentialsTrace::None
            }
            (Some(_), _) => CredentialsTrace::Founding,
        },
    };
    match traces.next_step() {
        CreationStep::WriteFiles => {
            refuse_existing_cluster(other_hosts).await?;
            lock.create()?;
            create_files(own, folder, inputs.read_keys_to_keep(is_founding)?, None)?;
        }
        CreationStep::CreateCluster => {
            stored.map(|credentials| own.resume(credentials)).transpose()?;
            folder.log_files();
        }
        CreationStep::ReturnToCluster => {
            let enrolled = stored.filter(|credentials| credentials.founding.is_none());
            if other_hosts.is_empty() || (enrolled.is_none() && recovery.is_none()) {
                return Err(created_before(inputs, folder));
            }
            enrolled.map(|credentials| own.resume(credentials)).transpose()?;
            return Ok(Prospects { ticket: recovery.as_ref().map(Ticket::from_recovery_file), ..Prospects::default() });
        }
    }
    tracing::info!("next, to add a host: telegraft --profile {} cluster invite", folder.profile().display());
    Ok(Prospects { creates_at_once: true, ..Prospects::default() })
}

fn created_before(inputs: &Inputs, folder: &AdminFolder<'_>) -> anyhow::Error {
    mistake(format!(
        "a cluster was created before with {} or {}, but {} has no member's data, so nothing was created or changed. Is the \
         disk mounted, and is `data_dir` right? If this host's data is lost, start it with `--join` and a token from \
         `telegraft cluster invite`. If the whole cluster is lost, start it with `--recovery-file`, and restore the backups. \
         For another cluster, name new folders",
        folder.0.display(),
        inputs.own.folder.name().display(),
        inputs.settings.data_dir.display()
    ))
}

/// Refuses to create a cluster if a host that this one was told of has managed certificates already.
async fn refuse_existing_cluster(other_hosts: &[String]) -> anyhow::Result<()> {
    let unknown_pin = ManagedAuthority::create(AuthorityRole::Client, SystemTime::now())?.pin();
    let answers =
        join_all(other_hosts.iter().map(|address| enrollment::connect(address, unknown_pin, CONNECT_TIMEOUT)));
    for (address, answer) in other_hosts.iter().zip(answers.await) {
        if matches!(answer, Err(EnrollmentError::OtherCluster)) {
            return Err(mistake(format!(
                "{address} has the certificates of a cluster, so this host creates no second one. To join that cluster, \
                 start this host with `--join` and a token from `telegraft cluster invite`"
            )));
        }
    }
    Ok(())
}

/// What earlier starts with `--create` have left.
struct Traces {
    has_recovery_file: bool,
    has_profile: bool,
    credentials: CredentialsTrace,
}

#[derive(Clone, Copy)]
enum CredentialsTrace {
    /// There are none, or they were made for another recovery file.
    None,
    /// No directory has got them.
    Founding,
    /// They are those of an existing cluster.
    Enrolled,
}

#[derive(Debug, PartialEq, Eq)]
enum CreationStep {
    WriteFiles,
    CreateCluster,
    ReturnToCluster,
}

impl Traces {
    /// The credentials are written first. So an operator's file without them is from a cluster that has existed.
    fn next_step(&self) -> CreationStep {
        match self.credentials {
            CredentialsTrace::Founding if self.has_recovery_file => CreationStep::CreateCluster,
            CredentialsTrace::Founding => CreationStep::WriteFiles,
            CredentialsTrace::None if !self.has_recovery_file && !self.has_profile => CreationStep::WriteFiles,
            CredentialsTrace::None | CredentialsTrace::Enrolled => CreationStep::ReturnToCluster,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(credentials: CredentialsTrace, has_profile: bool, has_recovery_file: bool) -> CreationStep {
        Traces { has_recovery_file, has_profile, credentials }.next_step()
    }

    #[test]
    fn an_interrupted_creation_continues() {
        assert_eq!(step(CredentialsTrace::None, false, false), CreationStep::WriteFiles);
        assert_eq!(step(CredentialsTrace::Founding, false, false), CreationStep::WriteFiles);
        assert_eq!(step(CredentialsTrace::Founding, true, false), CreationStep::WriteFiles);
        assert_eq!(step(CredentialsTrace::Founding, true, true), CreationStep::CreateCluster);
    }

    #[test]
    fn any_trace_of_an_existing_cluster_prevents_a_second_one() {
        assert_eq!(step(CredentialsTrace::None, false, true), CreationStep::ReturnToCluster);
        assert_eq!(step(CredentialsTrace::None, true, false), CreationStep::ReturnToCluster);
        assert_eq!(step(CredentialsTrace::Enrolled, false, false), CreationStep::ReturnToCluster);
    }
}
