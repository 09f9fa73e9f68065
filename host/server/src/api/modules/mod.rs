//! `telegraft.v1.Modules`: upload, activation, rollback, removal, trials, listing. The host that receives a module
//! checks it as a whole before anything is replicated. The directory then keeps its bytes, once for all machines.

mod trial_report;
mod upload;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::{Permission, command};
use telegraft_machine::{Limits, ModuleRecord, engine_name};
use telegraft_ports::{Cause as Rejected, Digest, cause::Limit, cut};
use telegraft_proto::{
    internal::{
        Activate, Command, ModuleChunk, Remove, Rollback, StoreModule, command::Body,
        directory_command::Body as Change, rollback::Way,
    },
    v1::{
        ActivateModule, ActivatedModule, DescribeModule, DryRunReport, ListModules, ModuleDescription, ModuleInfo,
        ModuleList, PruneModules, RehearsalEvent, RemoveModule, RemovedModules, RollbackModule, RolledBack, TryModule,
        UploadModule, UploadedModule, modules_server::Modules,
    },
};
use telegraft_raft::Index;
use telegraft_wasm::{Compiler, Inspection};
use tokio::task::block_in_place;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use self::trial_report::{dry_run_report, rehearsal_message};
use super::{calls::native::CONSISTENCY, cluster::access::check_signature, record::module_info, request::timeout};
use crate::{
    access::{audit::Action, who::Who},
    host::state::HostState,
    machines::{Machines, calls::Calls, template},
    refusal::{Cause, REMOVE_UNKNOWN, ROLLBACK_NOTHING_BEFORE, Refusal},
    replica::start::module_files,
    routing::{reads::read_blocking, writes::Writes},
};

/// Bytes of a module that one log entry carries.
const CHUNK_BYTES: usize = 256 << 10;
/// Minimum number of hexadecimal digits by which a module can be chosen.
const PREFIX_DIGITS_MIN: usize = 8;
/// Maximum number of modules that a refusal lists.
const LISTED_MAX: usize = 8;
/// Maximum length, in bytes, of a module's name that a refusal repeats. No module has a longer name.
const NAME_BYTES_SHOWN_MAX: usize = 160;

/// The gRPC service `telegraft.v1.Modules`.
#[derive(Clone)]
pub struct ModulesService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Submits writes to the directory, which has the modules of all machines.
    pub directory: Writes,
    /// Checks and compiles modules.
    pub compiler: Compiler,
}

#[tonic::async_trait]
impl Modules for ModulesService {
    async fn upload(&self, request: Request<Streaming<UploadModule>>) -> Result<Response<UploadedModule>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        // A host uploads only the module of another machine, for one that it has created already.
        let is_host = matches!(who, Who::Host);
        let _upload = (!is_host).then(|| self.machines.shared().host.ports.bounds.begin_upload()).transpose()?;
        let mut stream = request.into_inner();
        let first = upload::first(&mut stream).await?;
        let of = self.of(&who, Permission::Modules, &first.machine).await?;
        of.check_not_halted()?;
        let machine = first.machine.clone();
        let bytes = upload::module(&of, first, stream).await?;
        let signer = if is_host { None } else { block_in_place(|| check_signature(&of.host, &bytes))? };
        let inspection = self.inspect(bytes.clone()).await?;
        let mut uploaded = UploadedModule {
            digest: inspection.digest.to_string(),
            size: inspection.size,
            name: inspection.name.clone(),
            version: inspection.version.clone(),
            schema: inspection.schema,
            existed: false,
            index: 0,
        };
        if let Some(known) = of.records()?.into_iter().find(|record| record.digest == inspection.digest) {
            uploaded.existed = true;
            uploaded.index = known.uploaded_index;
            let host = &of.host;
            if host.directory.current().has_module(&known.digest) {
                // Its file may be lost or damaged on this host. Reading it sets a damaged one aside.
                let (files, digest) = (module_files(&host.settings.data_dir), known.digest);
                let _ = tokio::task::spawn_blocking(move || files.bytes(&digest).map(drop)).await;
                store_in_directory(host, &self.directory, &known.digest, bytes, timeout).await?;
            }
            return Ok(Response::new(uploaded));
        }
        let signed = signer.map(|signer| format!(", signed by {signer}")).unwrap_or_default();
        let detail = format!("{}{signed}", label(&inspection.name, &inspection.version, &inspection.digest));
        let action = Action { who: &who, name: "module.upload", machine: &machine, detail };
        let head = ModuleChunk {
            digest: Bytes::copy_from_slice(&inspection.digest.0),
            size: inspection.size,
            name: inspection.name,
            version: inspection.version,
            schema: inspection.schema,
            ..ModuleChunk::default()
        };
        let limits = template::limits_of(&of)?.1;
        let replicated = of.replicate_module(&self.directory, (&head, limits), || Ok(bytes), timeout);
        uploaded.index = action.audited((&of.host, &self.directory), timeout, replicated).await?;
        Ok(Response::new(uploaded))
    }

    async fn activate(&self, request: Request<ActivateModule>) -> Result<Response<ActivatedModule>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let ActivateModule { machine, digest, reuse } = request.into_inner();
        let of = self.of(&who, Permission::Modules, &machine).await?;
        of.check_not_halted()?;
        let digest = of.find(timeout, || of.resolve(&digest, "digest")).await?;
        let action = Action { who: &who, name: "module.activate", machine: &machine, detail: of.label(digest)? };
        let activated = of.activate_module(digest, reuse, of.host.initial_limits(), timeout);
        let index = action.audited((&of.host, &self.directory), timeout, activated).await?;
        let module = of.records()?.into_iter().find(|record| record.digest == digest).map(|record| of.info(&record));
        Ok(Response::new(ActivatedModule { module, index }))
    }

    async fn rollback(&self, request: Request<RollbackModule>) -> Result<Response<RolledBack>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let RollbackModule { machine, discard_since_activation, from_digest } = request.into_inner();
        let of = self.of(&who, Permission::Modules, &machine).await?;
        of.check_not_halted()?;
        // Read the active module before the one below it. If a change comes between, at least one of the two is not
        // what the machine finds, and it refuses.
        let look = || {
            let from = match from_digest.as_str() {
                "" => of.reader.active().map(|active| active.record.digest),
                digest => Some(of.resolve(digest, "from_digest")?),
            };
            Ok((from, of.module_before(from)?))
        };
        let (from, to) = of.find(timeout, look).await?;
        // Each replica that lacks the state would halt at the entry.
        if discard_since_activation && read_blocking(|| of.reader.lacks_kept_state())? {
            let message = "the state from before the activation is damaged or lost on this host, so nothing was changed: ask \
                           another host, if one has a replica of the machine";
            return Err(Refusal::new(Cause::NotChanged, message).into());
        }
        let way = if discard_since_activation { Way::KeptState } else { Way::Unspecified };
        let rollback = Rollback {
            digest: Bytes::copy_from_slice(&to.0),
            way: way.into(),
            engine: engine_name().to_owned(),
            from: from.map(|from| Bytes::copy_from_slice(&from.0)).unwrap_or_default(),
        };
        let command = Command { body: Some(Body::Rollback(rollback)), ..Command::default() };
        let deadline = of.writes.deadline(timeout);
        let discards = if discard_since_activation { ", discarding writes if necessary" } else { "" };
        let detail = format!("to {}{discards}", of.label(to)?);
        let action = Action { who: &who, name: "module.rollback", machine: &machine, detail };
        let (index, reply) = action.audited((&of.host, &self.directory), timeout, of.submit(command, deadline)).await?;
        let mut done = RolledBack::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
        of.wait_for(index, deadline).await;
        done.module = of.records()?.into_iter().find(|record| record.digest == to).map(|record| of.info(&record));
        done.index = index;
        Ok(Response::new(done))
    }

    async fn remove(&self, request: Request<RemoveModule>) -> Result<Response<RemovedModules>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let RemoveModule { machine, module } = request.into_inner();
        let of = self.of(&who, Permission::Modules, &machine).await?;
        of.check_not_halted()?;
        let digest = of.find(timeout, || of.choose(&module)).await?;
        let remove = Remove { digest: Bytes::copy_from_slice(&digest.0), ..Remove::default() };
        let action = Action { who: &who, name: "module.remove", machine: &machine, detail: of.label(digest)? };
        let removed = of.submit_removal(remove, of.writes.deadline(timeout));
        Ok(Response::new(action.audited((&of.host, &self.directory), timeout, removed).await?))
    }

    async fn prune(&self, request: Request<PruneModules>) -> Result<Response<RemovedModules>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let PruneModules { machine, keep, rollbacks, name, dry_run } = request.into_inner();
        let of = self.of(&who, Permission::Modules, &machine).await?;
        of.check_not_halted()?;
        // The name would be replicated: limit its length.
        if name.len() > NAME_BYTES_SHOWN_MAX {
            return Err(Refusal::bad_call("`name` is longer than any module's name").into());
        }
        let remove = Remove { digest: Bytes::new(), keep, rollbacks, name };
        if dry_run {
            return Ok(Response::new(read_blocking(|| of.reader.unneeded_modules(&remove))?));
        }
        let rollbacks = rollbacks.map_or_else(|| "all".to_owned(), |count| count.to_string());
        let detail = format!("uploads kept: {keep}, rollbacks kept: {rollbacks}");
        let action = Action { who: &who, name: "module.prune", machine: &machine, detail };
        let removed = of.remove_all(remove, of.writes.deadline(timeout));
        Ok(Response::new(action.audited((&of.host, &self.directory), timeout, removed).await?))
    }

    async fn dry_run(&self, request: Request<Streaming<TryModule>>) -> Result<Response<DryRunReport>, Status> {
        // Check before the module's bytes are received: there may be many.
        self.machines.trial_room().check_free()?;
        let (who, mut stream) = (Who::of(request.extensions()), request.into_inner());
        let first = upload::first(&mut stream).await?;
        let of = self.of(&who, Permission::Modules, &first.machine).await?;
        let asked = upload::candidate(&of, first, stream);
        let report = of.trials.dry_run(async { asked.await.map(|(candidate, _)| candidate) }).await?;
        Ok(Response::new(dry_run_report(report)))
    }

    type RehearseStream = ReceiverStream<Result<RehearsalEvent, Status>>;

    async fn rehearse(&self, request: Request<Streaming<TryModule>>) -> Result<Response<Self::RehearseStream>, Status> {
        // Check before the module's bytes are received: there may be many.
        self.machines.trial_room().check_free()?;
        let (who, mut stream) = (Who::of(request.extensions()), request.into_inner());
        let first = upload::first(&mut stream).await?;
        let of = self.of(&who, Permission::Modules, &first.machine).await?;
        if of.reader.active().is_none() {
            of.catch_up(None).await?;
        }
        let asked = async {
            let (candidate, last) = upload::candidate(&of, first, stream).await?;
            if last == 0 {
                let message = "`last`, the number of the newest writes to replay, must be at least 1";
                return Err(Status::from(Refusal::bad_call(message)));
            }
            Ok((candidate, last))
        };
        let render = |report: Result<_, Refusal>| report.map(rehearsal_message).map_err(Status::from);
        Ok(Response::new(ReceiverStream::new(of.trials.rehearse(asked, render).await?)))
    }

    async fn list(&self, request: Request<ListModules>) -> Result<Response<ModuleList>, Status> {
        let of = self.of(&Who::of(request.extensions()), Permission::Inspect, &request.get_ref().machine).await?;
        let _turn = of.host.ports.bounds.begin_inspection().await?;
        let modules = of.records()?.iter().map(|record| of.info(record)).collect();
        let before = read_blocking(|| of.reader.module_before())?;
        let rollback_digest = before.map(|record| record.digest.to_string()).unwrap_or_default();
        Ok(Response::new(ModuleList { modules, rollback_digest }))
    }

    async fn describe(&self, request: Request<DescribeModule>) -> Result<Response<ModuleDescription>, Status> {
        let of = self.of(&Who::of(request.extensions()), Permission::Describe, &request.get_ref().machine).await?;
        let timeout = timeout(request.metadata());
        of.group.until_first_state(of.writes.deadline(timeout)).await?;
        if request.metadata().get(CONSISTENCY).is_some_and(|asked| asked == "linearizable") {
            of.catch_up(timeout).await?;
        }
        let none = || Refusal::new(Cause::NoModule, "no module is active: upload and activate one");
        let active = of.find(timeout, || of.reader.active().ok_or_else(none)).await?;
        Ok(Response::new(ModuleDescription {
            module: Some(of.info(&active.record)),
            service: Bytes::copy_from_slice(&active.service.bytes),
        }))
    }
}

impl ModulesService {
    /// Checks a module as a whole, on a thread for blocking work.
    async fn inspect(&self, bytes: Bytes) -> Result<Inspection, Refusal> {
        let compiler = self.compiler.clone();
        let checked = tokio::task::spawn_blocking(move || compiler.inspect(&bytes)).await;
        let checked = checked.map_err(|e| {
            Refusal::defect("the check of the module panicked: this is a bug in Telegraft; please report it")
                .caused_by(e)
        })?;
        checked.map_err(|bad| Refusal::new(Cause::BadModule, "the module is refused").caused_by(bad))
    }

    /// Finds a machine for a caller that has the permission for it.
    async fn of(&self, who: &Who, permission: Permission, machine: &str) -> Result<Calls, Refusal> {
        who.permit(&self.machines.shared().host, permission, machine)?;
        self.machines.named(machine).await.map(Calls)
    }
}

/// The chunks in which a module is written to a log, each with its offset.
fn chunks_of(bytes: &Bytes) -> impl Iterator<Item = (u64, Bytes)> {
    let starts = (0..bytes.len()).step_by(CHUNK_BYTES);
    starts.map(|start| (start as u64, bytes.slice(start..bytes.len().min(start + CHUNK_BYTES))))
}

/// Whether machines can get a module without storing it again. A file that is lost on this host is replaced by storing it.
fn is_stored(host: &HostState, digest: &Digest) -> bool {
    let (state, files) = (host.directory.current(), module_files(&host.settings.data_dir));
    state.offers_module(digest) && state.modules.get(digest).is_some_and(|module| files.has(digest, module))
}

/// Writes a module to the directory, unless it is there.
///
/// # Errors
///
/// Returns the refusal to send to the client.
pub async fn store_in_directory(
    host: &HostState,
    directory: &Writes,
    digest: &Digest,
    bytes: Bytes,
    timeout: Option<Duration>,
) -> Result<(), Refusal> {
    if is_stored(host, digest) {
        return Ok(());
    }
    for (offset, data) in chunks_of(&bytes) {
        let (digest, size) = (Bytes::copy_from_slice(&digest.0), bytes.len() as u64);
        let chunk = StoreModule { digest, size, offset, data };
        directory.submit(command(Change::StoreModule(chunk)), directory.deadline(timeout)).await?;
    }
    Ok(())
}

/// Operations on the modules of one machine.
impl Calls {
    /// Adds a module to the machine, which has `limits`; `head` describes it. Its bytes are written to the directory, unless they are there.
    /// Returns the index at which the machine has the module.
    pub async fn replicate_module(
        &self,
        directory: &Writes,
        (head, limits): (&ModuleChunk, Limits),
        bytes: impl FnOnce() -> Result<Bytes, Refusal>,
        timeout: Option<Duration>,
    ) -> Result<Index, Refusal> {
        // The directory does not know the machine's limit.
        let max = limits.module_bytes;
        if head.size > max {
            let cause = Rejected::LimitReached { limit: Limit::ModuleBytes, max, actual: Some(head.size) };
            return Err(Refusal::rejected(cause.into()));
        }
        if let Ok(digest) = Digest::try_from(&*head.digest)
            && !is_stored(&self.host, &digest)
        {
            store_in_directory(&self.host, directory, &digest, bytes()?, timeout).await?;
        }
        let stored = Body::ModuleChunk(ModuleChunk { stored: true, ..head.clone() });
        let command = Command { body: Some(stored), ..Command::default() };
        Ok(self.submit(command, self.writes.deadline(timeout)).await?.0)
    }

    /// Activates a module when all hosts have compiled it. A machine without limits gets `limits`. Returns the activation's index.
    pub async fn activate_module(
        &self,
        digest: Digest,
        reuse: bool,
        limits: Limits,
        timeout: Option<Duration>,
    ) -> Result<Index, Refusal> {
        self.readiness.wait(digest, timeout).await;
        let activate = Activate {
            digest: Bytes::copy_from_slice(&digest.0),
            reuse,
            limits: Some(limits.into()),
            engine: engine_name().to_owned(),
        };
        let command = Command { body: Some(Body::Activate(activate)), ..Command::default() };
        let deadline = self.writes.deadline(timeout);
        let (index, _) = self.submit(command, deadline).await?;
        // The answer comes from the leader. Wait until this host has applied the activation too, so that it can
        // describe the module.
        self.wait_for(index, deadline).await;
        Ok(index)
    }

    fn resolve(&self, text: &str, field: &str) -> Result<Digest, Refusal> {
        let text = text.to_ascii_lowercase();
        if text.len() < PREFIX_DIGITS_MIN || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(Refusal::bad_call(format!(
                "`{field}` must be a module's SHA-256 in hexadecimal, or at least {PREFIX_DIGITS_MIN} digits of it"
            )));
        }
        if let Ok(digest) = text.parse() {
            return Ok(digest);
        }
        let found: Vec<_> =
            self.records()?.into_iter().filter(|record| record.digest.to_string().starts_with(&text)).collect();
        let refuse = |message: String| Err(Refusal::new(Cause::NoSuchModule, message));
        match found.as_slice() {
            [record] => Ok(record.digest),
            [] => refuse(format!("no module's digest begins with `{text}`: `telegraft module list` shows all modules")),
            several => refuse(format!("{} digests begin with `{text}`: give more digits", several.len())),
        }
    }

    /// Finds the module that an operator names: by its digest, the beginning of the digest, its name, or NAME@VERSION.
    fn choose(&self, text: &str) -> Result<Digest, Refusal> {
        let digits = text.to_ascii_lowercase();
        let is_prefix = digits.len() >= PREFIX_DIGITS_MIN && digits.bytes().all(|b| b.is_ascii_hexdigit());
        let records = self.records()?;
        let is_meant = |record: &&ModuleRecord| {
            (is_prefix && record.digest.to_string().starts_with(&digits))
                || record.name == text
                || format!("{}@{}", record.name, record.version) == text
        };
        let found: Vec<&ModuleRecord> = records.iter().filter(is_meant).collect();
        let shown = cut(text, NAME_BYTES_SHOWN_MAX);
        let message = match found.as_slice() {
            [record] => return Ok(record.digest),
            [] => match digits.parse() {
                // This host may not have applied the module's upload yet, so leave the decision to the machine.
                Ok(digest) => return Ok(digest),
                Err(_) if records.is_empty() => format!("no uploaded module is `{shown}`: no module has been uploaded"),
                Err(_) => format!("no uploaded module is `{shown}`; uploaded are {}", listed(&records)),
            },
            several => format!(
                "`{shown}` matches {} uploaded modules: {}; give the digest of one, or NAME@VERSION",
                several.len(),
                listed(several.iter().copied())
            ),
        };
        Err(Refusal::new(Cause::NoSuchModule, message).because(REMOVE_UNKNOWN))
    }

    /// Has the machine remove modules, and waits until this host has removed them too.
    async fn submit_removal(&self, remove: Remove, deadline: Instant) -> Result<RemovedModules, Refusal> {
        let command = Command { body: Some(Body::Remove(remove)), ..Command::default() };
        let (index, reply) = self.submit(command, deadline).await?;
        let removed = RemovedModules::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
        self.wait_for(index, deadline).await;
        Ok(RemovedModules { index, ..removed })
    }

    /// Repeats a removal until an entry finds nothing to remove: one entry removes a limited number of bytes.
    async fn remove_all(&self, remove: Remove, deadline: Instant) -> Result<RemovedModules, Refusal> {
        let mut all = RemovedModules::default();
        loop {
            let removed = self.submit_removal(remove.clone(), deadline).await?;
            all.index = removed.index;
            all.rollbacks += removed.rollbacks;
            if removed.modules.is_empty() {
                return Ok(all);
            }
            all.modules.extend(removed.modules);
        }
    }

    /// Names a module for people; by its digest alone if this host does not know it.
    fn label(&self, digest: Digest) -> Result<String, Refusal> {
        let record = self.records()?.into_iter().find(|record| record.digest == digest);
        Ok(record.map_or_else(|| digest.to_string(), |record| label(&record.name, &record.version, &digest)))
    }

    /// The module that a rollback from `from` would activate, according to what this host has applied.
    fn module_before(&self, from: Option<Digest>) -> Result<Digest, Refusal> {
        let found = read_blocking(|| self.reader.module_before())?;
        found.map(|record| record.digest).ok_or_else(|| {
            let active = self.reader.active();
            let message = nothing_before(active.as_ref().map(|active| &active.record), from);
            Refusal::new(Cause::NoModule, message).because(ROLLBACK_NOTHING_BEFORE)
        })
    }

    fn records(&self) -> Result<Vec<ModuleRecord>, Refusal> {
        read_blocking(|| self.reader.modules())
    }

    fn info(&self, record: &ModuleRecord) -> ModuleInfo {
        let active = self.reader.active().is_some_and(|active| active.record.digest == record.digest);
        module_info(record, active)
    }
}

/// Names a module for people.
fn label(name: &str, version: &str, digest: &Digest) -> String {
    format!("{name}@{version} ({})", cut(&digest.to_string(), PREFIX_DIGITS_MIN + 4))
}

/// Lists modules for a message, the newest upload first.
fn listed<'a>(records: impl IntoIterator<Item = &'a ModuleRecord, IntoIter: DoubleEndedIterator>) -> String {
    let label = |record: &ModuleRecord| label(&record.name, &record.version, &record.digest);
    let mut labels: Vec<String> = records.into_iter().rev().map(label).collect();
    let more = labels.len().saturating_sub(LISTED_MAX);
    labels.truncate(LISTED_MAX);
    if more > 0 {
        labels.push(format!("{more} more"));
    }
    labels.join(", ")
}

/// Explains why there is no module to roll back to. If `from` is not the active module, the message says that first.
fn nothing_before(active: Option<&ModuleRecord>, from: Option<Digest>) -> String {
    let other = active.filter(|active| from.is_some_and(|from| from != active.digest)).zip(from);
    let first = other.map_or_else(String::new, |(active, from)| {
        let ModuleRecord { name, version, digest, .. } = active;
        format!(
            "the active module is {name} {version} {digest}, not {from}, from which the rollback was requested; and "
        )
    });
    format!("{first}there is no earlier module to roll back to: `telegraft machine history` shows which were active")
}
