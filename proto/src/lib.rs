//! The Rust types generated from the .proto files in this folder. The feature `grpc` adds clients and
//! servers; guests use only the messages.

#![forbid(unsafe_code)]

mod selector;

pub use selector::Selector;

/// The gRPC metadata key for the name of the machine, in calls of a module's own service. Without it, the machine is
/// `main`.
pub const MACHINE_METADATA: &str = "telegraft-machine";

/// The gRPC metadata key of a reply that names the log to which its index or its positions belong.
pub const ORIGIN_METADATA: &str = "telegraft-origin";

/// The gRPC metadata key of a reply that has a warning for people, in UTF-8.
pub const WARNING_METADATA: &str = "telegraft-warning-bin";

/// The method with which a module's `apply` is called when an alarm fires. The command is a [`v1::Alarm`]. Clients
/// cannot call it.
pub const ON_ALARM: &str = "on-alarm";

/// The method with which a module's `apply` is called when one of its calls has ended. The command is a
/// [`v1::CallResult`]. Clients cannot call it.
pub const ON_RESULT: &str = "on-result";

/// The method with which a module's `apply` or `query` is called for one step of a stream. The request is a
/// [`v1::StreamStep`], and the reply a [`v1::StreamStepResult`]. Clients cannot call it.
pub const ON_STREAM: &str = "on-stream";

/// The client API, which every host serves.
pub mod v1 {
    #![allow(clippy::all)]
    include!(concat!(env!("OUT_DIR"), "/telegraft.v1.rs"));
    /// The package's serialized `google.protobuf.FileDescriptorSet`.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/telegraft.bin"));
}

/// gRPC's standard health service, as hosts serve it.
pub mod health {
    #![allow(clippy::all)]
    include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
    /// The package's serialized `google.protobuf.FileDescriptorSet`.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/health.bin"));
}

/// The messages of a module's methods that answer HTTP routes.
pub mod route {
    #![allow(clippy::all)]
    include!(concat!(env!("OUT_DIR"), "/telegraft.route.v1.rs"));

    /// The full name of [`RouteRequest`].
    pub const REQUEST: &str = "telegraft.route.v1.RouteRequest";
    /// The full name of [`RouteResponse`].
    pub const RESPONSE: &str = "telegraft.route.v1.RouteResponse";

    /// Why a request is refused whose id belongs to another one. Machines reply with this text, so it decides results.
    pub const REUSED_ID: &str = "this id was used for a different request: give each request an id of its own";

    /// A machine's reply to such a request.
    #[must_use]
    pub fn reused_id() -> RouteResponse {
        RouteResponse { status: 422, body: REUSED_ID.into(), ..RouteResponse::default() }
    }

    /// The refusal of a client's direct call of such a method.
    #[must_use]
    pub fn only_by_route(method: &str) -> String {
        format!("`{method}` answers an HTTP route: call it by the route's path, under a domain of its project")
    }
}

/// The contents of log entries, and the protocol between hosts.
pub mod internal {
    #![allow(clippy::all)]
    include!(concat!(env!("OUT_DIR"), "/telegraft.internal.v1.rs"));
}

impl internal::command::Body {
    /// Whether this is a write, an alarm or a result. These run the module's `apply`; all other commands operate the
    /// machine.
    #[must_use]
    pub fn is_for_module(&self) -> bool {
        matches!(
            self,
            Self::Call(_) | Self::FireAlarm(_) | Self::Delivery(_) | Self::EndCalls(_) | Self::HandleResult(_)
        )
    }

    /// Whether this changes the machine's data like a write: it is for the module, has an operator's SQL, or begins an
    /// upload.
    #[must_use]
    pub fn is_of_data(&self) -> bool {
        self.is_for_module() || matches!(self, Self::RunSql(_)) || self.reserves_file()
    }

    fn reserves_file(&self) -> bool {
        matches!(
            self,
            Self::ChangeFiles(internal::ChangeFiles { change: Some(internal::change_files::Change::Reserve(_)) })
        )
    }

    /// Whether this needs [`internal::Command::origin`]: it can make, cancel or release calls, or begin a generation.
    #[must_use]
    pub fn needs_origin(&self) -> bool {
        self.is_for_module()
            || matches!(
                self,
                Self::Activate(_) | Self::Rollback(_) | Self::AmendCalls(_) | Self::Release(_) | Self::ResumeService(_)
            )
    }

    /// Whether a client asks for this, by the machine's name. Hosts propose all other commands by themselves.
    #[must_use]
    pub fn is_by_name(&self) -> bool {
        match self {
            Self::Call(_)
            | Self::ModuleChunk(_)
            | Self::Activate(_)
            | Self::SetLimits(_)
            | Self::ChangeSettings(_)
            | Self::RunSql(_)
            | Self::Rollback(_)
            | Self::Remove(_)
            | Self::ChangeAlarms(_)
            | Self::AmendCalls(_)
            | Self::Release(_)
            | Self::SetEvents(_) => true,
            Self::ChangeFiles(_) => self.reserves_file(),
            Self::EndReuse(_)
            | Self::Checkpoint(_)
            | Self::InheritSettings(_)
            | Self::DigestReport(_)
            | Self::SetEngine(_)
            | Self::RepairIndexes(_)
            | Self::FireAlarm(_)
            | Self::Delivery(_)
            | Self::EndCalls(_)
            | Self::HandleResult(_)
            | Self::SetRoute(_)
            | Self::ResumeService(_)
            | Self::Seal(_) => false,
        }
    }
}

impl v1::OutgoingCall {
    /// The name of the machine that is called, or the scheme, host and port of the URL in lowercase.
    #[must_use]
    pub fn destination(&self) -> String {
        match &self.target {
            Some(v1::outgoing_call::Target::Request(request)) => {
                let (scheme, rest) = request.url.split_once("://").unwrap_or_default();
                format!("{scheme}://{}", rest.split(['/', '?', '#']).next().unwrap_or_default()).to_ascii_lowercase()
            }
            Some(v1::outgoing_call::Target::Write(write)) => write.machine.clone(),
            None => String::new(),
        }
    }
}

impl internal::MachineRecord {
    /// How often the machine has been resumed.
    #[must_use]
    pub fn resumed(&self) -> u64 {
        self.resumption.as_ref().map_or(0, |resumption| resumption.count)
    }
}

impl internal::RolloutRecord {
    /// Whether the rollout is running, paused or stopped.
    #[must_use]
    pub fn is_open(&self) -> bool {
        use internal::rollout_record::State;
        matches!(self.state(), State::Running | State::Paused | State::Stopped)
    }

    /// Whether the rollout is running in this turn.
    #[must_use]
    pub fn runs_in(&self, turn: u64) -> bool {
        self.state() == internal::rollout_record::State::Running && self.turn == turn
    }
}

impl internal::Limits {
    /// The names and values of all fields, in their order.
    #[must_use]
    pub fn named(&self) -> [(&'static str, u64); 9] {
        macro_rules! named {
            ($($field:ident),+) => {{
                let Self { $($field),+ } = *self;
                [$((stringify!($field), $field)),+]
            }};
        }
        named!(
            fuel,
            memory_bytes,
            sql_steps,
            rows,
            result_bytes,
            reply_bytes,
            value_bytes,
            database_bytes,
            module_bytes
        )
    }

    /// Combines each field with that of `other`.
    #[must_use]
    pub fn zip(self, other: Self, pick: impl Fn(u64, u64) -> u64) -> Self {
        self.map(|name, value| {
            pick(value, other.named().into_iter().find(|(known, _)| *known == name).map_or(0, |(_, value)| value))
        })
    }

    /// Replaces each field by a function of its name and its value.
    #[must_use]
    pub fn map(self, new: impl Fn(&str, u64) -> u64) -> Self {
        let [fuel, memory_bytes, sql_steps, rows, result_bytes, reply_bytes, value_bytes, database_bytes, module_bytes] =
            self.named().map(|(name, value)| new(name, value));
        Self {
            fuel,
            memory_bytes,
            sql_steps,
            rows,
            result_bytes,
            reply_bytes,
            value_bytes,
            database_bytes,
            module_bytes,
        }
    }
}

/// The service of the chat module.
pub mod chat {
    #![allow(clippy::all)]
    include!(concat!(env!("OUT_DIR"), "/chat.v1.rs"));
    /// The package's serialized `google.protobuf.FileDescriptorSet`.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/chat.bin"));
}

/// The key-value module's service.
pub mod kv {
    #![allow(clippy::all)]
    include!(concat!(env!("OUT_DIR"), "/kv.v1.rs"));
    /// The package's serialized `google.protobuf.FileDescriptorSet`.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/kv.bin"));
}

/// The service of the module for tests of events and alarms.
pub mod beacon {
    #![allow(clippy::all)]
    include!(concat!(env!("OUT_DIR"), "/beacon.v1.rs"));
    /// The package's serialized `google.protobuf.FileDescriptorSet`.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/beacon.bin"));
}

/// The service of the module for tests of calls.
pub mod teller {
    #![allow(clippy::all)]
    include!(concat!(env!("OUT_DIR"), "/teller.v1.rs"));
    /// The package's serialized `google.protobuf.FileDescriptorSet`.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/teller.bin"));
}

/// The service of the module with locks and jobs.
pub mod queue {
    #![allow(clippy::all)]
    include!(concat!(env!("OUT_DIR"), "/queue.v1.rs"));
}
