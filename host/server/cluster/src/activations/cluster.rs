//! Modules that the cluster has, apart from any machine: uploads for a prefix, who may use one, and how a machine gets one
//! without its bytes being sent again.

use std::time::Duration;

use bytes::Bytes;
use telegraft_directory::{ClusterFeature, Permission, State, check_prefix};
use telegraft_machine::Limits;
use telegraft_ports::{Digest, cut};
use telegraft_proto::{
    Selector,
    internal::{ClusterModule, ModuleChunk, PrefixUpload, directory_command::Body},
    v1::UploadedModule,
};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{routing::writes::Writes, start::module_files};
use telegraft_wasm::{Compiler, Inspection};
use tokio::task::{block_in_place, spawn_blocking};

use super::{
    changes::{check_imports, check_signature, inspect, store_again, store_in_directory},
    names::{PREFIX_DIGITS_MIN, label},
};
use crate::{
    machines::{Machines, named::Named},
    requester::Requester,
};

/// Refuses a malformed prefix, a caller without the permission `modules` for all of it, and what hosts of an earlier release
/// would halt at.
pub async fn permit_prefix(by: &Requester<'_>, machines: &str) -> Result<(), Refusal> {
    by.permit(Permission::Modules, machines)?;
    check_prefix(machines).map_err(Refusal::bad_call)?;
    let has_level = || by.host.directory.current().supports(ClusterFeature::Rollouts);
    if has_level() || (by.host.confirmations.confirm().await.is_some() && has_level()) {
        return Ok(());
    }
    let message = "modules for a prefix need all hosts of the cluster to run this version: finish the upgrade first, or name \
                   one machine at a time";
    Err(Refusal::new(Cause::NotChanged, message))
}

/// Checks a module, and stores it in the directory for a prefix that [`permit_prefix`] has passed.
pub async fn upload(
    by: &Requester<'_>,
    machines: &str,
    bytes: Bytes,
    compiler: Compiler,
) -> Result<UploadedModule, Refusal> {
    let confirmed = by.host.confirmations.recent().await?;
    let signer = block_in_place(|| check_signature(&confirmed, &bytes))?;
    let inspection = inspect(compiler, bytes.clone()).await?;
    check_imports(by.host, &inspection).await?;
    let Inspection { digest, size, name, version, schema, .. } = inspection;
    // Whether others have the module is not the caller's business.
    let existed = by.host.directory.current().prefixes_with(&digest).any(|known| known == machines);
    let store = async {
        if by.host.directory.current().has_module(&digest) {
            store_again(by.host, by.directory, digest, bytes, by.timeout).await?
        } else {
            store_in_directory(by.host, by.directory, &digest, bytes, by.timeout).await?
        }
        let upload = PrefixUpload { machines: machines.to_owned(), digest: Bytes::copy_from_slice(&digest.0) };
        by.change_directory(Body::NoteUpload(upload)).await
    };
    let signed = signer.map(|signer| format!(", signed by {signer}")).unwrap_or_default();
    let detail = format!("{}{signed}", label(&name, &version, &digest));
    let (index, _) = by.audited("module.upload", machines, &detail, store).await?;
    Ok(UploadedModule { digest: digest.to_string(), size, name, version, schema, existed, index })
}

/// Finds a module of the cluster by its digest or the beginning of that, for use in `target`, a machine or a prefix. `reuse` is
/// not set. A module that the caller may not use is refused like one that does not exist.
pub async fn find(
    machines: &Machines,
    compiler: &Compiler,
    by: &Requester<'_>,
    (text, target): (&str, &str),
) -> Result<ClusterModule, Refusal> {
    let (digest, bytes) = find_bytes(machines, by, text, target).await?;
    if !by.host.directory.current().has_module(&digest) {
        store_in_directory(by.host, by.directory, &digest, bytes.clone(), by.timeout).await?;
        // The caller goes on with this host's copy.
        by.host.directory.until(by.deadline(), |state| state.has_module(&digest)).await;
    }
    let inspection = inspect(compiler.clone(), bytes).await?;
    check_imports(by.host, &inspection).await?;
    let Inspection { size, name, version, schema, .. } = inspection;
    Ok(ClusterModule { digest: Bytes::copy_from_slice(&digest.0), size, name, version, schema, reuse: false })
}

/// Like [`find`], but only reads the module.
pub(super) async fn find_bytes(
    machines: &Machines,
    by: &Requester<'_>,
    text: &str,
    target: &str,
) -> Result<(Digest, Bytes), Refusal> {
    let digits = text.to_ascii_lowercase();
    if digits.len() < PREFIX_DIGITS_MIN || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(Refusal::bad_call(format!(
            "`digest` must be a module's SHA-256 in hexadecimal, or at least {PREFIX_DIGITS_MIN} digits of it"
        )));
    }
    let look = || {
        let state = by.host.directory.current();
        let named = state.modules.keys().filter(|digest| digest.to_string().starts_with(&digits));
        let usable = named.filter(|digest| state.has_module(digest) && may_use(machines, &state, by, digest, target));
        usable.copied().collect::<Vec<_>>()
    };
    if look().is_empty() {
        // This host may be behind.
        by.host.confirmations.confirm().await;
    }
    let (digest, bytes) = if let [digest] = look()[..] {
        (digest, bytes_of(by.host, digest).await?)
    } else if let Ok(digest) = digits.parse::<Digest>()
        && let Some(bytes) = of_a_machine(machines, by, &digest)
    {
        (digest, bytes)
    } else {
        let message = format!(
            "the cluster has no single module with the digest `{}` that you may use: give the module's file",
            cut(&digits, 64)
        );
        return Err(Refusal::new(Cause::NoSuchModule, message));
    };
    // It may have been stored before the cluster had its present signers.
    if !matches!(by.who, Who::Host) {
        let confirmed = by.host.confirmations.recent().await?;
        block_in_place(|| check_signature(&confirmed, &bytes))?;
    }
    Ok((digest, bytes))
}

/// Reads a module from a machine on this host whose modules the caller manages. The first release kept them only there.
fn of_a_machine(machines: &Machines, by: &Requester<'_>, digest: &Digest) -> Option<Bytes> {
    let holder = machines.all().into_iter().find(|machine| {
        machine.reader.module_digests().contains(digest)
            && by.who.may(by.host, Permission::Modules, &by.host.machine_name(machine.group.id))
    })?;
    block_in_place(|| holder.reader.module_bytes(digest)).ok().map(Bytes::from)
}

/// Whether a module is one of `target`'s prefixes, or of machines whose modules the caller manages. To know a digest is not
/// enough: a backup of the target would give away the module.
fn may_use(machines: &Machines, state: &State, by: &Requester<'_>, digest: &Digest, target: &str) -> bool {
    let manages = |name: &str| by.who.may(by.host, Permission::Modules, name);
    let mut holders = machines.all().into_iter().filter(|machine| machine.reader.module_digests().contains(digest));
    matches!(by.who, Who::Host)
        || state.prefixes_with(digest).any(|prefix| Selector(prefix).covers(target) || manages(prefix))
        || holders.any(|machine| state.machines.get(&machine.group.id).is_some_and(|record| manages(&record.name)))
        || (manages("*") && state.keeps_module(digest))
        // This host does not know the modules of the other machines.
        || (machines.some_are_elsewhere() && manages("*") && state.offers_module(digest))
}

/// The digest of a module that a record names.
pub fn digest_of(module: &ClusterModule) -> Result<Digest, Refusal> {
    Digest::try_from(&*module.digest).map_err(|e| Refusal::defect("a record's module has no digest").caused_by(e))
}

/// Reads a module of the directory.
pub async fn bytes_of(host: &HostState, digest: Digest) -> Result<Bytes, Refusal> {
    let files = module_files(&host.settings.data_dir);
    let read = spawn_blocking(move || files.bytes(&digest)).await;
    read.map_err(|e| Refusal::panicked("reading the module", e))?.map(Bytes::from).map_err(unreadable)
}

fn unreadable(fault: telegraft_ports::MachineFault) -> Refusal {
    Refusal::new(Cause::ReadFailed, "this host cannot read the module now (ask another host)").caused_by(fault)
}

impl Named {
    /// Adds a module of the cluster to the machine, which has `limits`, unless it is there. Returns its digest.
    pub async fn give_module(
        &self,
        directory: &Writes,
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
