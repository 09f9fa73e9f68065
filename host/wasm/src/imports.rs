//! The functions that a guest may call: the WIT imports `store`, `settings`, `files`, `continuity` and `log`, as a thin
//! layer over [`Database`] and [`Lines`](crate::lines::CallLog), and the way to [`outputs`](crate::outputs),
//! [`replies`](crate::replies) and [`tokens`](crate::tokens).

use telegraft_ports::{Cause, cause::BadReply};
use telegraft_sqlite::{Continuity, Database, FileUse, Rows, SqlEnd, StoreError, Value, stored_files::StoredFile};
use wasmtime::{Engine, WasmBacktrace, component::Linker};

use crate::{
    allocator::Imports,
    bindings::{
        Contract,
        telegraft::machine::{alarms, calls, cancellation, events, files, log, replies::Detail, settings, store},
    },
    budgeted::{self, BudgetedItem, ListItem},
    engine::CompilerError,
    grace::{self, CallerStore},
    limits::HOSTCALL_BYTES_MAX,
    replies::{AwaitedRead, ReplyWishes},
    stack::Stack,
    state::{CallState, GuestState},
    tokens::SecretTokens,
};

/// Maximum bytes that a short read may pass to the host. Handling them takes time but no fuel, and entries wait
/// meanwhile.
const SHORT_READ_BYTES_MAX: usize = 1 << 20;

/// Bytes that each value or log line counts in addition to its own bytes.
const VALUE_BYTES: usize = 16;

/// Bytes that a lookup, such as that of a setting, or a wish counts in addition to its arguments. These cost no steps,
/// so this is what limits a call to fewer than 65,536 of them.
const LOOKUP_BYTES: usize = 4 << 10;

/// An upper bound on the bytes that an alarm or a call adds to the machine's data besides its own texts and bytes.
const STORED_BYTES: usize = 256;

/// The text and the parameters of a statement.
type Statement = (String, Vec<BudgetedItem<store::Value>>);

/// Creates the linker, which offers the contract's imports to guests. The store and the log are the same in all
/// its versions.
pub(crate) fn linker(engine: &Engine) -> Result<Linker<GuestState>, CompilerError> {
    let mut linker = Imports::new(engine);
    let mut offer = |contract: Contract| {
        linker.interface(&contract.qualified_name("types"))?;
        let mut instance = linker.interface(&contract.qualified_name("store"))?;
        instance.function("execute", |store, statement| {
            run_statement(store, statement, Database::execute, |count| count)
        })?;
        instance.function("query", |store, statement| run_statement(store, statement, Database::query, guest_rows))?;
        instance
            .function("select", |store, statement| run_statement(store, statement, Database::select, guest_rows))?;
        linker.interface(&contract.qualified_name("log"))?.procedure("write", |mut store, (level, message)| {
            grace::limit_fuel(&mut store)?;
            log::Host::write(store.data_mut(), level, message)
        })
    };
    Contract::ALL.into_iter().try_for_each(&mut offer).map_err(CompilerError::engine)?;
    offer_outputs(&mut linker).map_err(CompilerError::engine)?;
    offer_files(&mut linker).map_err(CompilerError::engine)?;
    offer_replies(&mut linker).map_err(CompilerError::engine)?;
    offer_continuity(&mut linker).map_err(CompilerError::engine)?;
    offer_tokens(&mut linker).map_err(CompilerError::engine)?;
    let get = |mut store: CallerStore<'_>, (name,)| settings::Host::get(store.data_mut(), name);
    let mut settings = linker.interface(&Contract::V0_2.qualified_name("settings")).map_err(CompilerError::engine)?;
    settings.function("get", get).map_err(CompilerError::engine)?;
    Ok(linker.finish())
}

/// Offers `events`, `alarms`, `cancellation` and `calls`. Unlike the generated functions, these have the store, with
/// the guest's stack and fuel.
fn offer_outputs(linker: &mut Imports<GuestState>) -> wasmtime::Result<()> {
    use self::{alarms::Host as _, calls::Host as _, cancellation::Host as _, events::Host as _};
    type Callback = Option<calls::Callback>;
    let callback_bytes = |callback: &Callback| callback.as_ref().map_or(0, |it| it.handler.len() + it.value.len());

    let mut instance = linker.interface(&Contract::V0_2.qualified_name("events"))?;
    // `None` tells `add_output` that an output adds nothing to the size of the machine's data.
    instance
        .procedure("emit", |store, (topic, payload)| add_output(store, None, |state| state.emit(topic, payload)))?;
    instance
        .procedure("follow", |store, (topic, other)| add_output(store, None, |state| state.follow(topic, other)))?;
    instance
        .procedure("unfollow", |store, (topic, other)| add_output(store, None, |state| state.unfollow(topic, other)))?;

    let mut instance = linker.interface(&Contract::V0_2.qualified_name("alarms"))?;
    instance.procedure("set", |store, (name, at_us, payload): (String, u64, Vec<u8>)| {
        add_output(store, Some(name.len() + payload.len()), |state| state.set(name, at_us, payload))
    })?;
    instance.procedure("cancel", |store, (name,)| add_output(store, None, |state| state.cancel(name)))?;

    let mut instance = linker.interface(&Contract::V0_2.qualified_name("cancellation"))?;
    instance.procedure("cancel-call", |store, (name,)| add_output(store, None, |state| state.cancel_call(name)))?;

    let mut instance = linker.interface(&Contract::V0_2.qualified_name("calls"))?;
    instance.procedure("http", move |store, (request, callback): (budgeted::HttpRequest, Callback)| {
        let (request, _reservation) = request.into_parts();
        let bytes = request.url.len() + request.body.len() + request.headers.iter().map(item_bytes).sum::<usize>();
        add_output(store, Some(bytes + callback_bytes(&callback)), |state| state.http(request, callback))
    })?;
    instance.procedure(
        "write",
        move |store, (machine, method, request, callback): (String, String, Vec<u8>, Callback)| {
            let bytes = machine.len() + method.len() + request.len() + callback_bytes(&callback);
            add_output(store, Some(bytes), |state| state.write(machine, method, request, callback))
        },
    )
}

/// Defines the functions of the WIT interface `files` in `linker`: `attach`, `describe`, `delete` and `link`.
fn offer_files(linker: &mut Imports<GuestState>) -> wasmtime::Result<()> {
    let mut instance = linker.interface(&Contract::V0_2.qualified_name("files"))?;
    for (name, how) in [("attach", FileUse::Attach), ("describe", FileUse::Describe)] {
        instance
            .function(name, move |mut store, (id,): (String,)| Ok(use_file(&mut store, &id, how)?.map(guest_file)))?;
    }
    instance
        .function("delete", |mut store, (id,): (String,)| Ok(use_file(&mut store, &id, FileUse::Delete)?.is_some()))?;
    instance.function("link", |mut store, (id, is_download): (String, bool)| {
        let found = use_file(&mut store, &id, FileUse::Link)?.zip(store.data_mut().call.database.as_deref_mut());
        Ok(found.and_then(|(file, database)| database.link(&file, is_download)))
    })
}

/// Defines the functions of the WIT interface `replies`.
fn offer_replies(linker: &mut Imports<GuestState>) -> wasmtime::Result<()> {
    let mut instance = linker.interface(&Contract::V0_2.qualified_name("replies"))?;
    instance.procedure("wait", |store, ()| add_wish(store, 0, ReplyWishes::wait))?;
    instance.procedure("answer-with", |store, (method, request): (String, Vec<u8>)| {
        add_wish(store, method.len() + request.len(), |wishes| wishes.answer_with(AwaitedRead { method, request }))
    })?;
    instance.procedure("set-status", |store, (code, details): (u8, Vec<BudgetedItem<Detail>>)| {
        let (details, _reservation) = budgeted::split_reservation(details);
        add_wish(store, details.iter().map(item_bytes).sum(), |wishes| wishes.set_status(code, details))
    })
}

/// Records a wish for the call's answer, or ends the call. `bytes` is the size of its arguments.
fn add_wish(
    mut store: CallerStore<'_>,
    bytes: usize,
    add: impl FnOnce(&mut ReplyWishes) -> Result<(), BadReply>,
) -> wasmtime::Result<()> {
    store.data_mut().count_passed_bytes(LOOKUP_BYTES + bytes)?;
    add_output(store, None, |state| add(&mut state.call.wishes).map_err(|bad| state.end(Cause::BadReply(bad).into())))
}

/// Defines the functions of the WIT interface `continuity`.
fn offer_continuity(linker: &mut Imports<GuestState>) -> wasmtime::Result<()> {
    let mut instance = linker.interface(&Contract::V0_2.qualified_name("continuity"))?;
    instance.function("serving-since-us", |mut store, ()| {
        let state = store.data_mut();
        Ok(state.continuity()?.map_or(0, |record| record.resumed_us.unwrap_or(state.call.time_us)))
    })?;
    instance.function("generation", |mut store, ()| {
        Ok(store.data_mut().continuity()?.map_or(0, |record| record.generation))
    })
}

/// Defines the function of the WIT interface `tokens`.
fn offer_tokens(linker: &mut Imports<GuestState>) -> wasmtime::Result<()> {
    let mut instance = linker.interface(&Contract::V0_2.qualified_name("tokens"))?;
    instance.function("new-secret", |mut store, ()| {
        let state = store.data_mut();
        state.count_passed_bytes(LOOKUP_BYTES)?;
        Ok(state.call.tokens.as_mut().map(SecretTokens::issue))
    })
}

/// Looks up a stored file for this use. Returns `None` if there is no such file, during a grace, and in `describe`,
/// which has no database.
fn use_file(store: &mut CallerStore<'_>, id: &str, how: FileUse) -> wasmtime::Result<Option<StoredFile>> {
    store.data_mut().count_passed_bytes(LOOKUP_BYTES + id.len())?;
    if grace::refusal(store)?.is_some() {
        return Ok(None);
    }
    let state = store.data_mut();
    let Some(database) = state.call.database.as_deref_mut() else { return Ok(None) };
    let is_read = database.is_in_read();
    database.use_file(id, how, is_read).map_err(|ended| state.end(ended))
}

/// What a guest may know of a file.
fn guest_file(StoredFile { id, name, content_type, size, sha256, uploader, .. }: StoredFile) -> files::File {
    files::File { id, name, content_type, size, sha256, uploader }
}

/// Runs a statement of the guest with the given method of the database, and converts its result.
fn run_statement<T, U>(
    mut store: CallerStore<'_>,
    statement: Statement,
    execute: impl FnOnce(&mut Database, &str, &[Value]) -> Result<T, SqlEnd>,
    convert: impl FnOnce(T) -> U,
) -> wasmtime::Result<Result<U, store::Error>> {
    let (sql, params) = statement;
    let (params, _reservation) = budgeted::split_reservation(params);
    store.data_mut().count_passed_bytes(sql.len() + params.iter().map(item_bytes).sum::<usize>())?;
    if let Some(why) = grace::refusal(&mut store)? {
        return Ok(Err(store::Error::Denied(why)));
    }
    let answer = match store.data_mut().call.database.as_deref_mut() {
        Some(database) => execute(database, &sql, &host_values(params)),
        None => Err(no_store_error()),
    };
    Ok(match answer {
        Ok(value) => {
            note_data_overflow(store);
            Ok(convert(value))
        }
        Err(SqlEnd::Guest(error)) => Err(guest_error(error)),
        Err(SqlEnd::Ended(ended)) => {
            let unwind = store.data_mut().end(ended);
            Err(store::Error::Denied(grace::begin(store, unwind)?))
        }
    })
}

/// Adds an output of the guest with the given function of [`outputs`](crate::outputs). `stored_bytes` is the size of
/// what it adds to the machine's data, if anything.
fn add_output(
    mut store: CallerStore<'_>,
    stored_bytes: Option<usize>,
    add: impl FnOnce(&mut GuestState) -> wasmtime::Result<()>,
) -> wasmtime::Result<()> {
    if grace::refusal(&mut store)?.is_some() {
        return Ok(());
    }
    let state = store.data_mut();
    match add(state) {
        Ok(()) => {
            state.call.stored_bytes += stored_bytes.map_or(0, |bytes| bytes + STORED_BYTES);
            note_data_overflow(store);
            Ok(())
        }
        // The function has no result, so the guest gets the error from its next statement.
        Err(unwind) if state.call.lines.is_script => grace::begin(store, unwind).map(drop),
        Err(unwind) => Err(unwind),
    }
}

/// Records the guest's stack at the first moment when its alarms and calls seem not to fit into the limit on the
/// machine's data. If the call is later rejected for that limit, the log can then show where it happened.
fn note_data_overflow(mut store: CallerStore<'_>) {
    let CallState { stored_bytes: bytes_stored, database, lines, .. } = &store.data().call;
    let fits = |database: &Database| {
        usize::try_from(database.effects().remaining_bytes()).is_ok_and(|room| *bytes_stored <= room)
    };
    if *bytes_stored > 0 && !lines.has_overflow() && !database.as_deref().is_none_or(fits) {
        let stack = Stack::from_backtrace(&WasmBacktrace::capture(&store));
        store.data_mut().call.lines.note_overflow(stack);
    }
}

/// The error for a guest that uses the store while its module is described or instantiated.
fn no_store_error() -> SqlEnd {
    SqlEnd::Guest(StoreError::Denied("the store is available in apply, query and init only".to_owned()))
}

/// Converts parameters for the database.
fn host_values(params: Vec<store::Value>) -> Vec<Value> {
    let value = |param| match param {
        store::Value::Null => Value::Null,
        store::Value::Integer(i) => Value::Integer(i),
        store::Value::Real(r) => Value::Real(r),
        store::Value::Text(t) => Value::Text(t),
        store::Value::Blob(b) => Value::Blob(b),
    };
    params.into_iter().map(value).collect()
}

/// Converts a result for the guest.
fn guest_rows(Rows { columns, values }: Rows) -> store::Rows {
    let value = |value| match value {
        Value::Null => store::Value::Null,
        Value::Integer(i) => store::Value::Integer(i),
        Value::Real(r) => store::Value::Real(r),
        Value::Text(t) => store::Value::Text(t),
        Value::Blob(b) => store::Value::Blob(b),
    };
    store::Rows { columns, values: values.into_iter().map(value).collect() }
}

/// Converts an error for the guest.
fn guest_error(error: StoreError) -> store::Error {
    match error {
        StoreError::Constraint(why) => store::Error::Constraint(why),
        StoreError::Invalid(why) => store::Error::Invalid(why),
        StoreError::Denied(why) => store::Error::Denied(why),
        StoreError::TooLarge(why) => store::Error::TooLarge(why),
    }
}

/// The size of a parameter or a header in the guest's memory, in bytes.
fn item_bytes(item: &impl ListItem) -> usize {
    item.bytes() + VALUE_BYTES
}

impl GuestState {
    /// The record of the breaks in the machine's service; `None` in `describe`, which has no database.
    fn continuity(&mut self) -> wasmtime::Result<Option<Continuity>> {
        self.count_passed_bytes(LOOKUP_BYTES)?;
        if self.call.continuity.is_none()
            && let Some(database) = self.call.database.as_deref_mut()
        {
            let stored = database.continuity().map_err(|fault| self.end(fault.into()))?;
            // The machine stores its first record only after the `init` that needs it, with these values.
            let generation = Continuity::generation_after(0, self.call.time_us);
            let first = Continuity { interrupted_at: 0, resumed_us: None, generation, origin: 0 };
            self.call.continuity = Some(stored.unwrap_or(first));
        }
        Ok(self.call.continuity)
    }

    /// Counts bytes that the guest passes to the host, even if the call fails: copying and checking them consumes no
    /// fuel. Also ends a canceled read, and a short read that has passed too much.
    pub(crate) fn count_passed_bytes(&mut self, bytes: usize) -> wasmtime::Result<()> {
        if self.call.database.as_ref().is_some_and(|database| database.is_canceled()) {
            return Err(self.end(Cause::QueryCanceled.into()));
        }
        self.call.passed_bytes = self.call.passed_bytes.saturating_add(bytes);
        if self.call.passed_bytes > SHORT_READ_BYTES_MAX {
            self.cancel_short_read()?;
        }
        if self.call.passed_bytes <= HOSTCALL_BYTES_MAX {
            return Ok(());
        }
        Err(self.end(Cause::HandedOver { max: HOSTCALL_BYTES_MAX as u64 }.into()))
    }

    /// Ends the call if it is a short read, which then runs again as an ordinary read. This comes before each line of
    /// the log, which would otherwise appear twice.
    pub(crate) fn cancel_short_read(&mut self) -> wasmtime::Result<()> {
        if self.call.database.as_deref().is_some_and(Database::is_in_short_read) {
            return Err(self.end(Cause::QueryCanceled.into()));
        }
        Ok(())
    }
}

impl settings::Host for GuestState {
    fn get(&mut self, name: String) -> wasmtime::Result<Option<String>> {
        self.count_passed_bytes(LOOKUP_BYTES + name.len())?;
        let can_exist = self.call.grace.is_none() && telegraft_ports::settings::check_name(&name).is_ok();
        if !can_exist {
            return Ok(None);
        }
        let Some(database) = self.call.database.as_deref_mut() else { return Ok(None) };
        let value = database.setting(&name).map_err(|fault| self.end(fault.into()))?;
        self.count_passed_bytes(value.as_ref().map_or(0, String::len)).map(|()| value)
    }
}

impl log::Host for GuestState {
    fn write(&mut self, level: log::Level, message: String) -> wasmtime::Result<()> {
        self.count_passed_bytes(VALUE_BYTES + message.len())?;
        if self.call.lines.record_location(level, &message) {
            return Ok(());
        }
        self.cancel_short_read()?;
        self.call.lines.write(&self.module, level, &message);
        Ok(())
    }
}
