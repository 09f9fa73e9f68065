//! Guest instances and the calls into them: sets the limits before each call, and classifies its end.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use telegraft_ports::{
    CallAbort, Cause, Digest, MachineFault,
    cause::{self, Limit},
    memory::{self, HOST, Holder, MemoryReservation, TaskKind},
};
use telegraft_proto::{
    ON_STREAM,
    internal::{Caller, caller::Kind},
};
use telegraft_sqlite::{Database, Stamp, on_large_stack};
use wasmtime::{
    PoolConcurrencyLimitError, Store, Trap, WasmBacktrace,
    component::{ComponentExportIndex, Func, Instance, Lower, TypedFunc},
};

use crate::{
    bindings::{ContextV0_1, Contract, exports::telegraft::machine::machine, telegraft::machine::types},
    engine::{INSPECTION_FUEL, INSTANTIATION_FUEL},
    inspect::{BadModule, Description, Service, check_description, label},
    limits::{HOSTCALL_BYTES_MAX, InstanceLimits},
    pages::PageMap,
    prepared::{ExportedFunctions, PreparedModule},
    random::RandomStream,
    replies::{AwaitedRead, Deferral, ReplyWishes},
    restore::{MemoryImage, RestoreState},
    slots::{Capacity, CapacityShare},
    stack::Stack,
    state::{CallState, GuestState, exhaustion_fault},
    tokens::{SecretTokens, public_entropy},
    traps::{self, engine_fault, module_rejection, trap_cause},
    watch,
};

/// The context of a call, from its log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Context {
    /// Index of the entry; for a read, of the newest applied entry.
    pub index: u64,
    /// Time of the entry, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// High half and low half of the entry's entropy.
    pub entropy: (u64, u64),
}

impl Context {
    /// The part of the context that SQL functions need.
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        Stamp { time_us: self.time_us, entropy: self.entropy }
    }
}

/// Converts a caller for the guest.
fn guest_caller(caller: &Caller) -> types::Caller {
    let kind = match caller.kind() {
        Kind::Anonymous => types::CallerKind::Anonymous,
        Kind::Certificate => types::CallerKind::Certificate,
        Kind::Token => types::CallerKind::Token,
    };
    let claims = caller.claims.iter().map(|claim| (claim.name.clone(), claim.value.clone())).collect();
    types::Caller { principal: caller.principal.clone(), kind, roles: caller.roles.clone(), claims }
}

/// An instance of a module. After a call that ended with an error it must not be called again; see [`Guest::is_dead`].
pub struct Guest {
    store: Store<GuestState>,
    exports: Exports,
    /// Whether a call has ended with an error, which may have left the guest's memory in any state.
    dead: bool,
    /// Whether a memory or a table could not grow in the last call.
    refused_growth: bool,
    /// The read with which the last call wants to answer.
    awaited_read: Option<AwaitedRead>,
    /// Set if the instance can be restored.
    origin: Option<RestoreState>,
    restored: bool,
    /// Whether the module imports `tokens`, and so must not see the entropy from which they follow.
    hides_entropy: bool,
    /// Set if the instance may be kept between calls: its slot, and its part of the host's memory budget. This field is
    /// last, so that both are returned only after the store has freed the instance.
    kept: Option<(CapacityShare, MemoryReservation)>,
}

/// What `apply` and `query` return.
type Answer = Result<Vec<u8>, types::Failure>;

/// What `init` and `downgrade` return.
type MigrationResult = Result<(), types::Failure>;

/// The exports of an instance. Their types were checked once for the module, in [`Exports::describe`]. Many instances
/// get only one call, so an instance checks again only the function that is called.
struct Exports {
    instance: Instance,
    functions: Arc<ExportedFunctions>,
    /// `apply` or `query`, whichever was called last. Its type was checked then.
    last_checked: Option<(ComponentExportIndex, Func)>,
}

impl Exports {
    /// Calls `describe`.
    fn describe(&self, store: &mut Store<GuestState>) -> wasmtime::Result<machine::Description> {
        match self.functions.contract {
            Contract::V0_1 => self.check_types::<ContextV0_1>(store)?,
            Contract::V0_2 => self.check_types::<types::Context>(store)?,
        }
        let describe: TypedFunc<(), (machine::Description,)> =
            self.instance.get_typed_func(&mut *store, self.functions.describe)?;
        describe.call(store, ()).map(|(description,)| description)
    }

    /// Checks the types of the functions of `machine` that take a context, which is a `C`.
    fn check_types<C: Lower>(&self, store: &mut Store<GuestState>) -> wasmtime::Result<()> {
        let ExportedFunctions { init, apply, query, .. } = &*self.functions;
        self.instance.get_typed_func::<(C, Option<u32>), (MigrationResult,)>(&mut *store, init)?;
        for function in [apply, query] {
            self.instance.get_typed_func::<(C, &str, &[u8]), (Answer,)>(&mut *store, function)?;
        }
        Ok(())
    }

    /// Calls the function for `ask`, with the context of the module's contract.
    fn ask(
        &mut self,
        store: &mut Store<GuestState>,
        context: Context,
        ask: &GuestRequest<'_>,
    ) -> wasmtime::Result<Answer> {
        let Context { index, time_us, entropy } = context;
        match self.functions.contract {
            Contract::V0_1 => self.call(store, ContextV0_1 { index, time_us, entropy }, ask),
            Contract::V0_2 => {
                let caller = match *ask {
                    GuestRequest::Apply { caller, .. } | GuestRequest::Query { caller, .. } => caller.map(guest_caller),
                    GuestRequest::Init { .. } | GuestRequest::Downgrade { .. } => None,
                };
                self.call(store, types::Context { index, time_us, entropy, caller }, ask)
            }
        }
    }

    /// Calls the guest's export for `ask`, with the context `ctx` in the form of the module's contract. A migration
    /// that succeeds gives an empty reply. The function of a write or a read is remembered in `last_checked`, so that a
    /// further call of the same function skips the check of its types.
    fn call<C: Lower>(
        &mut self,
        store: &mut Store<GuestState>,
        ctx: C,
        ask: &GuestRequest<'_>,
    ) -> wasmtime::Result<Answer> {
        let Self { instance, functions, last_checked: checked } = self;
        let without_reply = |(migrated,): (MigrationResult,)| migrated.map(|()| Vec::new());
        let (function, method, payload) = match *ask {
            GuestRequest::Apply { method, payload, .. } => (&functions.apply, method, payload),
            GuestRequest::Query { method, payload, .. } => (&functions.query, method, payload),
            GuestRequest::Init { from_schema } => {
                let init = instance.get_typed_func(&mut *store, functions.init)?;
                return init.call(store, (ctx, from_schema)).map(without_reply);
            }
            GuestRequest::Downgrade { to_schema } => {
                let missing = || wasmtime::Error::msg("the module offers no downgrade");
                let downgrade = instance.get_typed_func(&mut *store, functions.downgrade.ok_or_else(missing)?)?;
                return downgrade.call(store, (ctx, to_schema)).map(without_reply);
            }
        };
        let typed: TypedFunc<(C, &str, &[u8]), (Answer,)> = match *checked {
            // SAFETY: the other arm has checked this function against the same types. `C` follows from the module's
            // contract.
            #[allow(unsafe_code, reason = "a checked function cannot be kept, because its parameters are borrowed")]
            Some((index, func)) if index == *function => unsafe { TypedFunc::new_unchecked(func) },
            _ => instance.get_typed_func(&mut *store, function)?,
        };
        *checked = Some((*function, *typed.func()));
        typed.call(store, (ctx, method, payload)).map(|(answer,)| answer)
    }
}

/// The cost of a guest's call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// Wasm fuel.
    pub fuel: u64,
    /// SQL steps.
    pub sql_steps: u64,
    /// Time on this host's clock, including instantiation.
    pub time: Duration,
}

/// A request to a guest.
pub enum GuestRequest<'a> {
    /// Apply a write.
    Apply {
        /// The full name of the method.
        method: &'a str,
        /// The encoded request message.
        payload: &'a [u8],
        /// Who made the call; `None` if the caller is anonymous and has no roles.
        caller: Option<&'a Caller>,
    },
    /// Answer a read.
    Query {
        /// The full name of the method.
        method: &'a str,
        /// The encoded request message.
        payload: &'a [u8],
        /// Who made the call; `None` if the caller is anonymous and has no roles.
        caller: Option<&'a Caller>,
    },
    /// Create the tables, or migrate them to the module's schema version.
    Init {
        /// The existing schema version; `None` if the module's name is new to the machine.
        from_schema: Option<u32>,
    },
    /// Migrate the tables to an older schema version. Only for a module that [exports it](PreparedModule::downgrades).
    Downgrade {
        /// The schema version to migrate to.
        to_schema: u32,
    },
}

impl GuestRequest<'_> {
    /// How the call may put off its answer. The host's own methods, such as that of alarms, have no slash.
    fn deferral(&self) -> Deferral {
        let is_by_route = |caller: Option<&Caller>| caller.is_some_and(|caller| caller.route.is_some());
        match *self {
            Self::Query { method, .. } if method.contains('/') => Deferral::ByWaiting,
            Self::Apply { method, caller, .. } if method.contains('/') && !is_by_route(caller) => Deferral::ByRead,
            Self::Query { method: ON_STREAM, .. } | Self::Apply { method: ON_STREAM, .. } => Deferral::ByPolling,
            _ => Deferral::Forbidden,
        }
    }
}

impl Guest {
    /// Creates a new instance. `fuel` limits its start functions; the default is [`INSTANTIATION_FUEL`].
    pub fn instantiate(
        prepared: &PreparedModule,
        limits: InstanceLimits,
        module: Arc<str>,
        fuel: Option<u64>,
    ) -> Result<Guest, CallAbort> {
        let PreparedModule { pre, functions, .. } = prepared;
        let state = GuestState::new(limits, module);
        let mut store = Store::new(pre.engine(), state);
        store.limiter(|state| state);
        store.set_hostcall_fuel(HOSTCALL_BYTES_MAX);
        store.set_fuel(fuel.unwrap_or(INSTANTIATION_FUEL)).map_err(engine_fault)?;
        let instantiated = pre.instantiate(&mut store);
        let call = store.data_mut().finish_instantiation();
        match instantiated {
            Ok(instance) => {
                let exports = Exports { instance, functions: Arc::clone(functions), last_checked: None };
                Ok(Guest {
                    store,
                    exports,
                    dead: false,
                    refused_growth: false,
                    awaited_read: None,
                    origin: None,
                    restored: false,
                    hides_entropy: prepared.imports_interface("tokens"),
                    kept: None,
                })
            }
            Err(error) => Err(match call.ended {
                Some(ended) => ended,
                None => match error.downcast_ref::<Trap>() {
                    Some(trap) => trap_cause(*trap, /* instantiating */ true).into(),
                    None if error.is::<PoolConcurrencyLimitError>() => {
                        exhaustion_fault("too many guest instances at once", error)
                    }
                    None if traps::is_caused_by_guest(&error) => {
                        Cause::Trapped { instantiating: true, trap: cause::Trap::BrokeComponentModel }.into()
                    }
                    None => exhaustion_fault("a guest could not be instantiated", error),
                },
            }),
        }
    }

    /// Reserves what the instance needs to be kept between calls: one of `slots`, and its memory in the host's budget.
    /// A new slot is taken only if `reserve` slots stay free. Returns whether the instance has both now; if not, it
    /// keeps neither. An instance whose [handles](crate::handles) have changed is never kept.
    pub(crate) fn take_slot(&mut self, slots: &Capacity, reserve: usize) -> bool {
        if self.store.data().handles.has_changed() {
            self.kept = None;
            return false;
        }
        let take_new_slot = || Some((slots.take(1, reserve)?, HOST.empty_reservation(Holder::Instances)));
        let bytes = self.memory_bytes() as u64;
        if let Some((slot, mut held)) = self.kept.take().or_else(take_new_slot)
            && held.try_set(bytes)
        {
            self.kept = Some((slot, held));
        }
        if self.kept.is_some() {
            // A kept instance is never restored, so it must not keep the module's image alive.
            self.origin = None;
        }
        self.kept.is_some()
    }

    /// Whether the instance must not be called again.
    pub fn is_dead(&self) -> bool {
        self.dead
    }

    /// Whether the last call used more than half of its fuel, or memory or a table could not grow in it. The end of
    /// such a call may depend on the instance's history.
    pub fn was_near_limits(&self) -> bool {
        self.refused_growth || self.fuel_used() > self.store.data().limits.fuel / 2
    }

    /// The fuel that the last call consumed.
    pub fn fuel_used(&self) -> u64 {
        self.store.data().limits.fuel.saturating_sub(self.store.get_fuel().unwrap_or(0))
    }

    /// Takes the read with which the last call wants to answer. It counts only if that call has succeeded.
    pub fn take_awaited_read(&mut self) -> Option<AwaitedRead> {
        self.awaited_read.take()
    }

    /// Calls `describe`. The module has no store meanwhile.
    pub(crate) fn describe(&mut self) -> Result<Description, CallAbort> {
        let described = self.call(CallState::default(), |store, exports| exports.describe(store)).1?;
        let machine::Description { name, version, schema, service } = described;
        Ok(Description { name, version, schema, service })
    }

    /// Makes one call, and lends the database to the guest for it. The database is returned however the call ends.
    pub fn ask(
        &mut self,
        database: Box<Database>,
        ctx: Context,
        ask: &GuestRequest<'_>,
    ) -> (Option<Box<Database>>, Result<Bytes, CallAbort>) {
        let started_at = watch::begin(ctx.index, matches!(ask, GuestRequest::Apply { .. }));
        let reply_bytes_max = self.store.data().limits.reply_bytes;
        let is_read = matches!(ask, GuestRequest::Query { .. });
        // The guest's memory counts in the host's budget for as long as the call runs.
        let _running = HOST.begin_call(if is_read { TaskKind::Read } else { TaskKind::Entry });
        if !memory::grow(self.memory_bytes() as u64) {
            return (Some(database), Err(MachineFault::oversized().into()));
        }
        let wishes = ReplyWishes::new(ask.deferral());
        let random = RandomStream::new(ctx.entropy, is_read);
        let tokens = (!is_read).then(|| SecretTokens::new(ctx.entropy));
        let call = CallState {
            database: Some(database),
            time_us: ctx.time_us,
            wishes,
            random,
            tokens,
            ..CallState::default()
        };
        let ctx = if self.hides_entropy { Context { entropy: public_entropy(ctx.entropy), ..ctx } } else { ctx };
        let (mut call, answer) = self.call(call, |store, exports| exports.ask(store, ctx, ask));
        self.awaited_read = call.wishes.take_awaited_read();
        let answer = match answer {
            Ok(Ok(reply)) if reply.len() as u64 > reply_bytes_max => {
                let limit = Limit::ReplyBytes;
                let actual = Some(reply.len() as u64);
                Err(Cause::LimitReached { limit, max: reply_bytes_max, actual }.into())
            }
            Ok(Ok(reply)) => call.wishes.success(Bytes::from(reply)).map_err(CallAbort::from),
            Ok(Err(failure)) => Err(call.wishes.failure(module_rejection(&failure)).into()),
            Err(ended) => Err(ended),
        };
        match &answer {
            Ok(_) => call.lines.succeed(ctx.index, &self.store.data().module, call.stored_bytes > 0),
            Err(CallAbort::Rejected(rejection)) if call.logs_location_for(&rejection.cause) => {
                call.lines.log_failure(&self.store.data().module, &rejection.cause);
            }
            Err(_) => {}
        }
        if let Some(started_at) = started_at {
            let method = match *ask {
                GuestRequest::Apply { method, .. } | GuestRequest::Query { method, .. } => method,
                GuestRequest::Init { .. } => "init",
                GuestRequest::Downgrade { .. } => "downgrade",
            };
            watch::end(started_at, &self.store.data().module, method, self.fuel_used());
        }
        (call.database, answer)
    }

    /// Runs a call with fresh fuel, and decides how it has ended. Also returns the call's data, which has the database.
    fn call<R>(
        &mut self,
        call: CallState,
        run: impl FnOnce(&mut Store<GuestState>, &mut Exports) -> wasmtime::Result<R>,
    ) -> (CallState, Result<R, CallAbort>) {
        let fuel = self.store.data().limits.fuel;
        // Set the fuel here, after instantiation, whose cost does not count toward the limit.
        if let Err(error) = self.store.set_fuel(fuel) {
            return (call, Err(engine_fault(error).into()));
        }
        if let Some(origin) = &mut self.origin {
            origin.note_call();
        }
        self.store.data_mut().begin_call(call);
        let result = run(&mut self.store, &mut self.exports);
        let mut call = self.store.data_mut().finish_call();
        self.refused_growth = call.refused_growth;
        if let Some(grace) = &call.grace {
            // What the guest has done in its grace must not count, so these go back to their values at the call's end.
            self.refused_growth = grace.refused_growth;
            if let Some(Err(error)) = grace.fuel_left.map(|fuel| self.store.set_fuel(fuel)) {
                call.ended = Some(engine_fault(error).into());
            }
        } else if let Err(error) = &result {
            call.lines.place.stack = error.downcast_ref::<WasmBacktrace>().and_then(Stack::from_backtrace);
        }
        // If the host has ended the call, that reason counts, whatever the guest has returned afterward.
        let result = match (result, call.ended.take()) {
            (Ok(value), None) => Ok(value),
            (_, Some(ended)) => Err(ended),
            (Err(error), None) => Err(traps::classify_error(error, fuel)),
        };
        self.dead |= result.is_err();
        (call, result)
    }
}

/// Restoring.
impl Guest {
    /// Whether the instance has had calls before, and was restored. Only for tests and benchmarks: no call can tell.
    pub fn is_restored(&self) -> bool {
        self.restored
    }

    /// Whether the instance was restored without asking the kernel for its written pages. Only for tests.
    pub fn is_restored_without_page_map(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.has_reused_lists)
    }

    /// The size of the instance's memories together, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.store.data().memory_bytes()
    }

    /// Copies the memories of an instance that has had no call; see [`MemoryImage::capture`].
    pub(crate) fn capture_image(&mut self, room: &Capacity, reserve_bytes: usize) -> Option<MemoryImage> {
        MemoryImage::capture(&mut self.store, self.exports.instance, &self.exports.functions.parts, room, reserve_bytes)
    }

    /// Makes an instance restorable, which must have had no call yet. `image` and `digest` are those of its module.
    pub(crate) fn make_restorable(&mut self, digest: Digest, image: Arc<MemoryImage>, pages: &PageMap) {
        let Exports { instance, functions, .. } = &self.exports;
        self.origin = RestoreState::record(&mut self.store, *instance, digest, &functions.parts, image, pages);
    }

    /// Makes the instance fresh again. Returns its module's digest, and the bytes of its memory that it does not share
    /// with other instances. Returns `None` if it cannot be restored, and must be dropped.
    pub(crate) fn restore(&mut self, pages: &PageMap) -> Option<(Digest, usize)> {
        if self.dead || self.store.data().handles.has_changed() {
            return None;
        }
        let origin = self.origin.as_mut()?;
        let own_bytes = origin.restore(&mut self.store, pages)?;
        self.restored = true;
        self.awaited_read = None;
        self.refused_growth = false;
        Some((origin.digest, own_bytes))
    }

    /// Gives a restored instance the limits and the label of its next call.
    pub(crate) fn assign(&mut self, limits: InstanceLimits, module: Arc<str>) {
        let state = self.store.data_mut();
        state.limits = limits;
        state.module = module;
    }
}

/// Gets a module's description of itself from a temporary instance. The outer error is this host's, the inner one the
/// module's.
///
/// # Errors
///
/// Only for failures of this host.
pub fn describe(
    prepared: &PreparedModule,
    limits: InstanceLimits,
) -> Result<Result<(Description, Arc<Service>), BadModule>, MachineFault> {
    let with_service =
        |description: Description| prepared.service(&description.service).map(|service| (description, service));
    if let Some(cached) = prepared.description(limits) {
        return Ok(with_service(cached));
    }
    // An upload is inspected on an ordinary thread, whose stack is less than a guest and its allocator may use.
    let described = on_large_stack(|| {
        Guest::instantiate(prepared, limits, label("module", "(describe)"), Some(INSPECTION_FUEL))
            .and_then(|mut guest| guest.describe())
    });
    Ok(match described {
        Ok(description) => {
            check_description(&description).and_then(|()| with_service(description)).inspect(|(cached, _)| {
                prepared.set_description(limits, cached.clone());
            })
        }
        Err(ended) => {
            let rejection = ended.into_rejection()?;
            Err(BadModule::Undescribed(rejection.cause, String::new()))
        }
    })
}
