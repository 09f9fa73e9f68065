//! Modules that the cluster has, apart from any machine: uploads for a prefix, who may use one, and how a machine gets
//! one without its bytes being sent again.

use std::time::Duration;

use bytes::Bytes;
use telegraft_directory::{ClusterFeature, Permission, State, check_prefix};
use telegraft_machine::Limits;
use telegraft_ports::{Digest, truncate_text};
use telegraft_proto::{
    Selector,
    internal::{ClusterModule, ModuleChunk, PrefixUpload, directory_command::Body},
    v1::UploadedModule,
};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{routing::writes::WriteRouter, start::module_files};
use telegraft_wasm::{Compiler, Inspection};
use tokio::task::{block_in_place, spawn_blocking};

use super::{
    changes::{check_imports, check_signature, inspect, repair_stored_module, store_in_directory},
    names::{PREFIX_DIGITS_MIN, label},
};
use crate::{
    machines::{Machines, resolved::ResolvedMachine},
    requester::Requester,
};

/// Checks a request that concerns the modules of the prefix `machines`. Refuses a caller without the permission
/// `modules` for the whole prefix, a malformed prefix, and a cluster with hosts of an earlier release, which would halt
/// at such a command.
pub async fn permit_prefix(requester: &Requester<'_>, machines: &str) -> Result<(), Refusal> {
    requester.permit(Permission::Modules, machines)?;
    check_prefix(machines).map_err(Refusal::bad_call)?;
    let is_supported = || requester.host.directory.current().supports(ClusterFeature::Rollouts);
    if is_supported() || (requester.host.confirmations.confirm().await.is_some() && is_supported()) {
        return Ok(());
    }
    let message = "modules for a prefix need all hosts of the cluster to run this version: finish the upgrade first, or name \
                   one machine at a time";
    Err(Refusal::new(Cause::PreconditionFailed, message))
}

/// Checks a module, and stores it in the directory for a prefix that [`permit_prefix`] has passed.
pub async fn upload(
    requester: &Requester<'_>,
    machines: &str,
    bytes: Bytes,
    compiler: Compiler,
) -> Result<UploadedModule, Refusal> {
    let confirmed = requester.host.confirmations.recent().await?;
    let signer = block_in_place(|| check_signature(&confirmed, &bytes))?;
    let inspection = inspect(compiler, bytes.clone()).await?;
    check_imports(requester.host, &inspection).await?;
    let Inspection { digest, size, name, version, schema, .. } = inspection;
    // `existed` is about this prefix only. The caller must not learn whether other prefixes have the module.
    let existed = requester.host.directory.current().prefixes_with(&digest).any(|known| known == machines);
    let store = async {
        if requester.host.directory.current().has_module(&digest) {
            repair_stored_module(requester.host, requester.directory, digest, bytes, requester.timeout).await?
        } else {
            store_in_directory(requester.host, requester.directory, &digest, bytes, requester.timeout).await?
        }
        let upload = PrefixUpload { machines: machines.to_owned(), digest: Bytes::copy_from_slice(&digest.0) };
        requester.change_directory(Body::NoteUpload(upload)).await
    };
    let signed = signer.map(|signer| format!(", signed by {signer}")).unwrap_or_default();
    let detail = format!("{}{signed}", label(&name, &version, &digest));
    let (index, _) = requester.audited("module.upload", machines, &detail, store).await?;
    Ok(UploadedModule { digest: digest.to_string(), size, name, version, schema, existed, index })
}

/// Finds a module of the cluster by its digest, or by the beginning of its digest, for use in `target`, which is a
/// machine or a prefix. If only a machine has the module, stores it in the directory. The result's `reuse` is not set.
///
/// A module that the caller may not use is refused like one that does not exist.
pub async fn find(
    machines: &Machines,
    compiler: &Compiler,
    requester: &Requester<'_>,
    digest_text: &str,
    target: &str,
) -> Result<ClusterModule, Refusal> {
    let (digest, bytes) = find_bytes(machines, requester, digest_text, target).await?;
    if !requester.host.directory.current().has_module(&digest) {
        store_in_directory(requester.host, requester.directory, &digest, bytes.clone(), requester.timeout).await?;
        // The caller continues with this host's copy of the directory, which must have the module by then.
        requester.host.directory.wait_until(requester.deadline(), |state| state.has_module(&digest)).await;
    }
    let inspection = inspect(compiler.clone(), bytes).await?;
    check_imports(requester.host, &inspection).await?;
    let Inspection { size, name, version, schema, .. } = inspection;
    Ok(ClusterModule { digest: Bytes::copy_from_slice(&digest.0), size, name, version, schema, reuse: false })
}

/// Like [`find`], but only reads the module.
pub(super) async fn find_bytes(
    machines: &Machines,
    requester: &Requester<'_>,
    digest_text: &str,
    target: &str,
) -> Result<(Digest, Bytes), Refusal> {
    let digits = digest_text.to_ascii_lowercase();
    if digits.len() < PREFIX_DIGITS_MIN || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(Refusal::bad_call(format!(
            "`digest` must be a module's SHA-256 in hexadecimal, or at least {PREFIX_DIGITS_MIN} digits of it"
        )));
    }
    let find_matches = || {
        let state = requester.host.directory.current();
        let matching = state.modules.keys().filter(|digest| digest.to_string().starts_with(&digits));
        let usable =
            matching.filter(|digest| state.has_module(digest) && may_use(machines, &state, requester, digest, target));
        usable.copied().collect::<Vec<_>>()
    };
    if find_matches().is_empty() {
        // This host may be behind.
        requester.host.confirmations.confirm().await;
    }
    let (digest, bytes) = if let [digest] = find_matches()[..] {
        (digest, read_module_bytes(requester.host, digest).await?)
    } else if let Ok(digest) = digits.parse::<Digest>()
        && let Some(bytes) = bytes_from_local_machine(machines, requester, &digest)
    {
        (digest, bytes)
    } else {
        let message = format!(
            "the cluster has no single module with the digest `{}` that you may use: give the module's file",
            truncate_text(&digits, 64)
        );
        return Err(Refusal::new(Cause::NoSuchModule, message));
    };
    // The module may have been stored before the cluster had its present signers, so its signature is checked again.
    if !matches!(requester.who, Who::Host) {
        let confirmed = requester.host.confirmations.recent().await?;
        block_in_place(|| check_signature(&confirmed, &bytes))?;
    }
    Ok((digest, bytes))
}

/// Reads a module from a machine on this host whose modules the caller manages. The first release kept them only there.
fn bytes_from_local_machine(machines: &Machines, requester: &Requester<'_>, digest: &Digest) -> Option<Bytes> {
    let holder = machines.running.all().into_iter().find(|machine| {
        machine.reader.module_digests().contains(digest)
            && requester.who.may(requester.host, Permission::Modules, &requester.host.machine_name(machine.group.id))
    })?;
    block_in_place(|| holder.reader.module_bytes(digest)).ok().map(Bytes::from)
}

/// Whether the caller may use a module for `target`. It may if the module was uploaded for a prefix that covers
/// `target`, or belongs to a prefix or a machine whose modules the caller manages.
///
/// Knowing a digest is not enough: the caller could give the module to its own machine, and read it from a backup of
/// that.
fn may_use(machines: &Machines, state: &State, requester: &Requester<'_>, digest: &Digest, target: &str) -> bool {
    let manages = |name: &str| requester.who.may(requester.host, Permission::Modules, name);
    let mut holders =
        machines.running.all().into_iter().filter(|machine| machine.reader.module_digests().contains(digest));
    matches!(requester.who, Who::Host)
        || state.prefixes_with(digest).any(|prefix| Selector(prefix).covers(target) || manages(prefix))
        || holders.any(|machine| state.machines.get(&machine.group.id).is_some_and(|record| manages(&record.name)))
        || (manages("*") && state.keeps_module(digest))
        // This host does not know the modules of the other machines.
        || (machines.forwarding.some_are_elsewhere() && manages("*") && state.offers_module(digest))
}

/// The digest of a module that a record names.
pub fn digest_of(module: &ClusterModule) -> Result<Digest, Refusal> {
    Digest::try_from(&*module.digest).map_err(|e| Refusal::defect("a record's module has no digest").caused_by(e))
}

/// Reads a module of the directory.
pub async fn read_module_bytes(host: &HostState, digest: Digest) -> Result<Bytes, Refusal> {
    let files = module_files(&host.settings.data_dir);
    let read = spawn_blocking(move || files.bytes(&digest)).await;
    read.map_err(|e| Refusal::panicked("reading the module", e))?.map(Bytes::from).map_err(unreadable)
}

fn unreadable(fault: telegraft_ports::MachineFault) -> Refusal {
    Refusal::new(Cause::ReadFailed, "this host cannot read the module now (ask another host)").caused_by(fault)
}

impl ResolvedMachine {
    /// Adds a module of the cluster to the machine, which has `limits`, unless it is there. Returns its digest.
    pub async fn add_cluster_module(
        &self,
        directory: &WriteRouter,
        module: &ClusterModule,
        limits: Limits,
        timeout: Option<Duration>,
    ) -> Result<Digest, Refusal> {
        let digest = digest_of(module)?;
        if !self.reader.module_digests().contains(&digest) {
            let ClusterModule { digest: encoded, size, name, version, schema, .. } = module.clone();
            let head = ModuleChunk { digest: encoded, size, name, version, schema, ..ModuleChunk::default() };
            let files = module_files(&self.host.settings.data_dir);
            let bytes = || block_in_place(|| files.bytes(&digest)).map(Bytes::from).map_err(unreadable);
            self.replicate_module(directory, &head, limits, bytes, timeout).await?;
        }
        Ok(digest)
    }
}
