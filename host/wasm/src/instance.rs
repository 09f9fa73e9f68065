//! Guest instances and the calls into them: sets the limits before each call, and classifies its end.

use std::{mem, sync::Arc, time::Duration};

use bytes::Bytes;
use telegraft_ports::{Cause, Ended, MachineFault, cause::Limit};
use telegraft_sqlite::{Database, Stamp};
use wasmtime::{
    PoolConcurrencyLimitError, Store, Trap,
    component::{ComponentExportIndex, Instance, TypedFunc},
};

use crate::{
    bindings::{StateMachine, exports::telegraft::machine::machine, telegraft::machine::types},
    engine::{INSPECTION_FUEL, INSTANTIATION_FUEL},
    inspect::{BadModule, DOWNGRADE_INTERFACE, Description, Service, check_description, label},
    limits::{HOSTCALL_BYTES_MAX, InstanceLimits},
    prepared::{Functions, Prepared},
    slots::{KeptSlot, KeptSlots},
    state::{Call, GuestState},
    traps::{self, engine_fault, refused, trapped},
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

impl From<Context> for machine::Context {
    fn from(Context { index, time_us, entropy }: Context) -> Self {
        machine::Context { index, time_us, entropy }
    }
}

/// An instance of a module. After a call that ended with an error it must not be called again; see [`Guest::is_dead`].
pub struct Guest {
    store: Store<GuestState>,
    exports: Exports,
    dead: bool,
    refused_growth: bool,
    /// Set if the instance may be kept between calls. Dropped after the store.
    kept: Option<KeptSlot>,
}

/// What `apply` and `query` return.
type Answer = Result<Vec<u8>, types::Failure>;

/// The exports of an instance. Most instances get one call, so only the type of that function is checked again.
struct Exports {
    instance: Instance,
    functions: Arc<Functions>,
}

impl Exports {
    /// Calls `apply` or `query`.
    fn call(
        &self,
        store: &mut Store<GuestState>,
        function: &ComponentExportIndex,
        arguments: (machine::Context, &str, &[u8]),
    ) -> wasmtime::Result<Answer> {
        let function: TypedFunc<_, (Answer,)> = self.instance.get_typed_func(&mut *store, function)?;
        function.call(store, arguments).map(|(answer,)| answer)
    }

    /// All functions of the interface `machine`.
    fn all(&self, store: &mut Store<GuestState>) -> wasmtime::Result<StateMachine> {
        self.functions.all.load(store, &self.instance)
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
pub enum Ask<'a> {
    /// Apply a write.
    Apply {
        /// The full name of the method.
        method: &'a str,
        /// The encoded request message.
        payload: &'a [u8],
    },
    /// Answer a read.
    Query {
        /// The full name of the method.
        method: &'a str,
        /// The encoded request message.
        payload: &'a [u8],
    },
    /// Create the tables, or migrate them to the module's schema version.
    Init {
        /// The existing schema version; `None` if the module's name is new to the machine.
        from_schema: Option<u32>,
    },
    /// Migrate the tables to an older schema version. Only for a module that [exports it](Prepared::downgrades).
    Downgrade {
        /// The schema version to migrate to.
        to_schema: u32,
    },
}

impl Guest {
    /// Creates a fresh instance. `fuel` limits its start functions; the default is [`INSTANTIATION_FUEL`].
    pub fn instantiate(
        prepared: &Prepared,
        limits: InstanceLimits,
        module: Arc<str>,
        fuel: Option<u64>,
    ) -> Result<Guest, Ended> {
        let Prepared { pre, functions, .. } = prepared;
        let state = GuestState::new(limits, module);
        let mut store = Store::new(pre.engine(), state);
        store.limiter(|state| state);
        store.set_hostcall_fuel(HOSTCALL_BYTES_MAX);
        store.set_fuel(fuel.unwrap_or(INSTANTIATION_FUEL)).map_err(engine_fault)?;
        match pre.instance_pre().instantiate(&mut store) {
            Ok(instance) => {
                let exports = Exports { instance, functions: Arc::clone(functions) };
                Ok(Guest { store, exports, dead: false, refused_growth: false, kept: None })
            }
            Err(error) => Err(match mem::take(&mut store.data_mut().call).ended {
                Some(ended) => ended,
                None => match error.downcast_ref::<Trap>() {
                    Some(trap) => trapped(*trap, true).into(),
                    None if error.is::<PoolConcurrencyLimitError>() => {
                        MachineFault::new("too many guest instances at once").caused_by(error).into()
                    }
                    None => MachineFault::new("a guest could not be instantiated").caused_by(error).into(),
                },
            }),
        }
    }

    /// Takes one of `slots`, unless the instance has one. Returns whether it has one now.
    pub(crate) fn take_slot(&mut self, slots: &KeptSlots) -> bool {
        self.kept = self.kept.take().or_else(|| slots.take());
        self.kept.is_some()
    }

    /// Whether the instance must not be called again.
    pub fn is_dead(&self) -> bool {
        self.dead
    }

    /// Whether memory or a table could not grow in the last call. The guest is told, and its reaction may depend on its
    /// history.
    pub fn was_refused_growth(&self) -> bool {
        self.refused_growth
    }

    /// The fuel that the last call consumed.
    pub fn fuel_used(&self) -> u64 {
        self.store.data().limits.fuel.saturating_sub(self.store.get_fuel().unwrap_or(0))
    }

    /// Calls `describe`. The module has no store meanwhile.
    pub(crate) fn describe(&mut self) -> Result<Description, Ended> {
        let described =
            self.call(None, |store, exports| exports.all(store)?.telegraft_machine_machine().call_describe(store)).1?;
        let machine::Description { name, version, schema, service } = described;
        Ok(Description { name, version, schema, service })
    }

    /// Makes one call, and lends the database to the guest for it. The database is returned however the call ends.
    pub fn ask(
        &mut self,
        database: Box<Database>,
        ctx: Context,
        ask: &Ask<'_>,
    ) -> (Option<Box<Database>>, Result<Bytes, Ended>) {
        let begun = watch::begin(ctx.index, matches!(ask, Ask::Apply { .. }));
        let ctx = machine::Context::from(ctx);
        let reply_bytes_max = self.store.data().limits.reply_bytes;
        let (database, answer) = self.call(Some(database), |store, exports| match *ask {
            Ask::Apply { method, payload } => exports.call(store, &exports.functions.apply, (ctx, method, payload)),
            Ask::Query { method, payload } => exports.call(store, &exports.functions.query, (ctx, method, payload)),
            Ask::Init { from_schema } => {
                let all = exports.all(store)?;
                all.telegraft_machine_machine()
                    .call_init(store, ctx, from_schema)
                    .map(|answer| answer.map(|()| Vec::new()))
            }
            Ask::Downgrade { to_schema } => {
                call_downgrade(store, &exports.instance, ctx, to_schema).map(|answer| answer.map(|()| Vec::new()))
            }
        });
        if let Some(begun) = begun {
            let method = match *ask {
                Ask::Apply { method, .. } | Ask::Query { method, .. } => method,
                Ask::Init { .. } => "init",
                Ask::Downgrade { .. } => "downgrade",
            };
            watch::end(begun, &self.store.data().module, method, self.fuel_used());
        }
        let answer = match answer {
            Ok(Ok(reply)) if reply.len() as u64 > reply_bytes_max => {
                let (limit, actual) = (Limit::ReplyBytes, Some(reply.len() as u64));
                Err(Cause::LimitReached { limit, max: reply_bytes_max, actual }.into())
            }
            Ok(Ok(reply)) => Ok(Bytes::from(reply)),
            Ok(Err(failure)) => Err(refused(&failure).into()),
            Err(ended) => Err(ended),
        };
        (database, answer)
    }

    fn call<R>(
        &mut self,
        database: Option<Box<Database>>,
        run: impl FnOnce(&mut Store<GuestState>, &Exports) -> wasmtime::Result<R>,
    ) -> (Option<Box<Database>>, Result<R, Ended>) {
        let fuel = self.store.data().limits.fuel;
        // Set the fuel here, after instantiation, whose cost does not count toward the limit.
        if let Err(error) = self.store.set_fuel(fuel) {
            return (database, Err(engine_fault(error).into()));
        }
        self.store.data_mut().call = Call { database, ..Call::default() };
        let result = run(&mut self.store, &self.exports);
        let Call { database, ended, refused_growth, .. } = mem::take(&mut self.store.data_mut().call);
        self.refused_growth = refused_growth;
        let result = match (result, ended) {
            (Ok(value), None) => Ok(value),
            (_, Some(ended)) => Err(ended),
            (Err(error), None) => Err(traps::ended(error, fuel)),
        };
        self.dead |= result.is_err();
        (database, result)
    }
}

/// Calls the optional export `downgrade`. The generated bindings have only the exports of every module.
fn call_downgrade(
    store: &mut Store<GuestState>,
    instance: &Instance,
    ctx: machine::Context,
    to_schema: u32,
) -> wasmtime::Result<Result<(), types::Failure>> {
    let missing = || wasmtime::Error::msg("the module offers no downgrade");
    let interface = instance.get_export_index(&mut *store, None, DOWNGRADE_INTERFACE).ok_or_else(missing)?;
    let export = instance.get_export_index(&mut *store, Some(&interface), "downgrade").ok_or_else(missing)?;
    let downgrade =
        instance.get_typed_func::<(machine::Context, u32), (Result<(), types::Failure>,)>(&mut *store, export)?;
    downgrade.call(store, (ctx, to_schema)).map(|(answer,)| answer)
}

/// Gets a module's description of itself from a temporary instance. The outer error is this host's, the inner one the
/// module's.
///
/// # Errors
///
/// Only for failures of this host.
pub fn describe(
    prepared: &Prepared,
    limits: InstanceLimits,
) -> Result<Result<(Description, Arc<Service>), BadModule>, MachineFault> {
    let with_service =
        |description: Description| prepared.service(&description.service).map(|service| (description, service));
    if let Some(known) = prepared.description(limits) {
        return Ok(with_service(known));
    }
    let described = Guest::instantiate(prepared, limits, label("module", "(describe)"), Some(INSPECTION_FUEL))
        .and_then(|mut guest| guest.describe());
    Ok(match described {
        Ok(description) => {
            check_description(&description).and_then(|()| with_service(description)).inspect(|(known, _)| {
                prepared.set_description(limits, known.clone());
            })
        }
        Err(ended) => {
            let rejection = ended.rejected()?;
            Err(BadModule::Undescribed(rejection.cause))
        }
    })
}
