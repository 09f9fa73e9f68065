//! The start of a member. With intact credentials, it ignores a join token, a recovery file and `create`. Without them,
//! these repair it, or move its cluster to managed certificates.

use std::path::Path;

use anyhow::{Context as _, anyhow};
use telegraft_config::{
    managed::{AuthorityRole, CredentialsFolder, HostCredentials},
    settings::Plaintext,
};
use telegraft_directory::{ACCESS_REQUIRED_KEY, ClusterFeature, RECOVERY_TOKEN, State};
use telegraft_ports::chain;
use telegraft_proto::internal::AccessKind;
use telegraft_server_cluster::membership::successor::stored_directory;
use telegraft_server_member::folder::identity::Membership;
use telegraft_server_outside::keys::Keys;

use super::{
    admin_folder::AdminFolder,
    foundation::{Move, create_files, read_recovery_file},
    inputs::{Inputs, may_exist},
    mistake::{as_mistake, mistake},
    ticket::Ticket,
};
use crate::store::{sealed_authority, unseal};

/// A member that starts.
pub(super) struct StartingMember<'a> {
    pub(super) inputs: &'a Inputs,
    pub(super) member: &'a Membership,
    /// Whether it has run with managed credentials before.
    pub(super) has_had_credentials: bool,
    pub(super) data_dir: &'a Path,
}

/// The error of a member that has lost its credentials. `problem` says what is wrong with them.
pub(super) fn lost_credentials(folder: &CredentialsFolder, problem: Option<anyhow::Error>) -> anyhow::Error {
    let problem = problem.map_or_else(|| format!("{} has none", folder.name().display()), |error| chain(&*error));
    anyhow!(
        "this member's cluster has managed certificates, and it cannot start without its credentials: {problem}. If they \
         are on a disk of their own, mount that, and check `credentials_dir`. Otherwise start this host once with `--join` \
         and a token from `telegraft cluster invite`, or with `--recovery-file`. Its data is kept"
    )
}

impl StartingMember<'_> {
    /// Has the host sign with its credentials. If it must first enroll, returns its ticket instead. Blocks.
    pub(super) fn prepare(&self) -> anyhow::Result<Option<Ticket>> {
        let inputs = self.inputs;
        let stored = inputs.read_credentials();
        let has_begun_move = matches!(&stored, Ok(Some(credentials)) if is_moving(credentials));
        // Without these files, nobody would have the cluster's first tokens or its recovery file.
        let has_operators_files = inputs.admin_folder().is_some_and(|folder| may_exist(&folder.recovery_file()));
        let is_move_interrupted = has_begun_move && !self.has_had_credentials && !has_operators_files;
        // Only a cluster that has its CAs makes join tokens, and it may have got them from another host.
        let is_move_overtaken = has_begun_move && inputs.settings.has_join_token();
        let can_resume = !is_move_interrupted && !is_move_overtaken;
        let problem = match stored {
            Ok(Some(credentials)) if can_resume => return self.resume(credentials).map(|()| None),
            Ok(_) => None,
            Err(error) => Some(error),
        };

        let directory = stored_directory(self.data_dir);
        let managed_directory = directory.as_deref().filter(|state| state.managed.is_some());
        let created_file = inputs.admin_folder().map(|folder| folder.recovery_file());
        let recovery_path = inputs.recovery_file().or(created_file.as_deref()).filter(|path| may_exist(path));
        if let Some(state) = managed_directory
            && let Some(path) = recovery_path
            && !inputs.settings.has_join_token()
        {
            return self.restore_credentials(state, path).map(|()| None);
        }
        if inputs.settings.has_join_token() {
            return self.ticket(directory.as_deref()).map(Some);
        }
        if self.has_had_credentials || managed_directory.is_some() || problem.is_some() {
            return Err(lost_credentials(&inputs.own.folder, problem));
        }
        let Some(folder) = inputs.admin_folder() else {
            if has_begun_move {
                return Err(mistake(format!(
                    "the move to managed certificates was interrupted before the cluster got them. To complete it, start \
                     this host with `--create DIR` again. To do without them, remove {}",
                    inputs.own.folder.name().display()
                )));
            }
            return Err(mistake(
                "this host is a member of a cluster without managed certificates, which has no recovery file: remove \
                 `recovery_file`. To move the cluster to them, see docs/operating/tls.md",
            ));
        };
        let state =
            directory.context("this host's copy of the directory cannot be read: use `--create` on another member")?;
        self.begin_move(&state, &folder, has_begun_move).map(|()| None)
    }

    fn resume(&self, credentials: HostCredentials) -> anyhow::Result<()> {
        if is_moving(&credentials) {
            self.keep_access_control()?;
        }
        self.inputs.own.resume(credentials)
    }

    /// Takes back the default of managed hosts. The cluster stores the value that this host has had, and so locks out none
    /// of its clients. If the host may not be open, the default stays, and the move closes the cluster.
    fn keep_access_control(&self) -> anyhow::Result<()> {
        if !self.inputs.settings.may_be_open() {
            return Ok(());
        }
        Ok(self.inputs.own.live.change_own(|own| own.set_default(ACCESS_REQUIRED_KEY, "false"))?)
    }

    fn recorded_name(&self, state: &State) -> String {
        state.hosts.get(&self.member.host_id).map(|host| host.certificate_name.clone()).unwrap_or_default()
    }

    /// Decrypts the CAs in this host's own copy of the directory, which needs no other host.
    fn restore_credentials(&self, state: &State, recovery_path: &Path) -> anyhow::Result<()> {
        let secret_keys = read_recovery_file(recovery_path)?.secret_keys;
        let keys = Keys::parse(&secret_keys.to_key_file())?;
        let open = |role| {
            sealed_authority(state, role).and_then(|sealed| unseal(&keys, sealed)).map_err(|refusal| {
                mistake(format!(
                    "this host has no usable credentials, and {} is outdated or from another cluster ({}). Start the host \
                     with `--join` and a token from `telegraft cluster invite`",
                    recovery_path.display(),
                    refusal.message
                ))
            })
        };
        let recorded_name = self.recorded_name(state);
        let credentials = HostCredentials {
            name: if recorded_name.is_empty() { HostCredentials::random_name() } else { recorded_name },
            client_authority: open(AuthorityRole::Client)?,
            peer_authority: open(AuthorityRole::Peer)?,
            founding: None,
        };
        self.inputs.own.install(credentials, &secret_keys)?;
        tracing::info!("this host has restored its credentials with {}", recovery_path.display());
        Ok(())
    }

    /// The join token, with the addresses of all other members that this host knows.
    fn ticket(&self, directory: Option<&State>) -> anyhow::Result<Ticket> {
        let token = self.inputs.settings.read_join_token().map_err(as_mistake)?;
        if token.cluster_id() != self.member.cluster_id.to_string() {
            return Err(mistake(format!(
                "the join token is from another cluster than `{}`, of which this host is a member. Start it with a token \
                 from its own cluster",
                self.member.cluster
            )));
        }
        let mut ticket = Ticket::from_join_token(&token);
        ticket
            .addresses
            .extend(directory.into_iter().flat_map(State::present_hosts).map(|host| host.peer_address.clone()));
        Ok(ticket)
    }

    /// Creates the credentials of a running cluster, unless that could not get them, or would lose this host.
    fn begin_move(&self, state: &State, folder: &AdminFolder<'_>, is_repeated: bool) -> anyhow::Result<()> {
        let [_, peer_port, _] = self.inputs.settings.tls.ports();
        let has_other_members = state.member_ids().len() > 1;
        let has_files = may_exist(&folder.recovery_file()) || (may_exist(&folder.profile()) && !is_repeated);
        let obstacle = if !state.supports(ClusterFeature::ManagedCertificates) {
            "all hosts must run this version first: finish the upgrade without `create`".to_owned()
        } else if has_other_members && !peer_port.has_certificate_file() && peer_port.plaintext != Plaintext::Send {
            "the other hosts would not accept this one's certificate yet: keep its `tls.folder`, or, if the cluster has no \
             TLS, set `tls.peer.plaintext = \"send\"`"
                .to_owned()
        } else if state.access_for_operators(AccessKind::Token).any(|token| token.name == RECOVERY_TOKEN) {
            format!("the recovery file needs the name of the token `{RECOVERY_TOKEN}`: revoke that token first")
        } else if has_files {
            format!("{} has the files of another cluster: name a new folder", folder.0.display())
        } else {
            let moving = Move { cluster: self.member.cluster.clone(), certificate_name: self.recorded_name(state) };
            create_files(&self.inputs.own, folder, self.inputs.read_keys_to_keep(is_repeated)?, Some(moving))?;
            tracing::info!(
                "next, run `telegraft cluster invite` with the new profile, and restart each other host with \
                 `--join` and that token (docs/operating/tls.md)"
            );
            return self.keep_access_control();
        };
        Err(mistake(format!("the cluster was not moved to managed certificates, because {obstacle}")))
    }
}

fn is_moving(credentials: &HostCredentials) -> bool {
    credentials.founding.as_ref().is_some_and(|founding| founding.is_move)
}
