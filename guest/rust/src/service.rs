//! [`module!`](macro@crate::module), which makes a module from protobuf services and the code that
//! `telegraft-guest-build` generated for them.

use crate::{Command, Failure, Query};

/// A service whose methods `M` implements. `telegraft-guest-build` generates one such type for each
/// service of a .proto file, next to the trait with the methods.
pub trait Service<M> {
    /// The serialized `google.protobuf.FileDescriptorSet` with the service.
    const FILE_DESCRIPTOR_SET: &'static [u8];

    /// Number of services in these descriptors.
    const SERVICES: usize;

    /// Applies a write by calling `method` ("chat.v1.Chat/SendMessage"); `None` if the service has no such method.
    fn apply(command: &Command<'_>, method: &str, request: &[u8]) -> Option<Result<Vec<u8>, Failure>>;

    /// Answers a read by calling `method`; `None` if the service has no such method.
    fn query(query: &Query<'_>, method: &str, request: &[u8]) -> Option<Result<Vec<u8>, Failure>>;
}

/// Includes the code that `telegraft-guest-build` generated from a protobuf package: its messages,
/// and a trait for each service.
///
/// Use it once in a module, even if there are several packages: the others are inside, by their names
/// (`proto::google::r#type::Money`). Each use defines separate types.
///
/// ```ignore
/// mod proto {
///     telegraft_guest::include_proto!("poll.v1");
/// }
/// ```
#[macro_export]
macro_rules! include_proto {
    ($package:literal) => {
        include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
    };
}

/// Makes a module of a type that implements the traits of its services: implements [`Module`](crate::Module) for it,
/// and exports it from the component.
///
/// ```ignore
/// pub struct Poll;
///
/// telegraft_guest::module!(Poll {
///     name: "poll",
///     migrations: MIGRATIONS,
///     services: [proto::PollsService],
/// });
///
/// impl proto::Polls for Poll {
///     // a function for each rpc
/// }
/// ```
///
/// | field | meaning |
/// |---|---|
/// | `name` | identifies the module's data: 1 to 64 bytes without white space |
/// | `version` | optional; by default the package's version |
/// | `migrations` | a constant list of [`Migration`](crate::Migration); its length is the schema version |
/// | `services` | the generated types, of every service in the .proto files; all from one run of `telegraft-guest-build` |
/// | `on_alarm` | optional; runs as a write when an alarm fires; `fn(&Command, Alarm) -> Result<(), Failure>` |
/// | `handlers` | optional; each `NAME: Handler<Value, Reply> = function` defines a [`Handler`](crate::Handler) for the results of calls, as a constant of the type |
/// | `downgrade` | optional; without it the module cannot migrate its data back; `fn(&Command, to_schema: u32) -> Result<(), Failure>`, usually `\|command, to_schema\| telegraft_guest::downgrade(command, to_schema, MIGRATIONS)` |
#[macro_export]
macro_rules! module {
    ($module:ident {
        name: $name:expr,
        $(version: $version:expr,)?
        migrations: $migrations:expr,
        services: [$first:ty $(, $service:ty)* $(,)?]
        $(, on_alarm: $on_alarm:expr)?
        $(, handlers: [$($handler:ident: $handler_type:ty = $handle:expr),+ $(,)?])?
        $(, downgrade: $downgrade:expr)? $(,)?
    }) => {
        $(impl $module {
            $(pub(crate) const $handler: $handler_type = $crate::Handler::new(::core::stringify!($handler), $handle);)+
        })?

        const _: () = $crate::check_label(<$module as $crate::Module>::NAME);
        const _: () = $crate::check_label(<$module as $crate::Module>::VERSION);
        const _: () = $crate::check_services(&[
            <$first as $crate::Service<$module>>::SERVICES
            $(, <$service as $crate::Service<$module>>::SERVICES)*
        ]);

        impl $crate::Module for $module {
            const NAME: &'static str = $name;
            const VERSION: &'static str = $crate::module!(@version $($version)?);
            const SCHEMA: u32 = $crate::schema_of($migrations);
            const SERVICE: &'static [u8] = <$first as $crate::Service<Self>>::FILE_DESCRIPTOR_SET;

            fn init(
                store: &dyn $crate::Store,
                context: &$crate::Context,
                from_schema: ::core::option::Option<u32>,
            ) -> ::core::result::Result<(), $crate::Failure> {
                $crate::migrate(Self::NAME, &$crate::Command::new(store, context), from_schema, $migrations)
            }

            fn apply(
                store: &dyn $crate::Store,
                context: &$crate::Context,
                method: &str,
                command: &[u8],
            ) -> ::core::result::Result<::std::vec::Vec<u8>, $crate::Failure> {
                let call = $crate::Command::new(store, context).for_module(Self::NAME);
                let step = if const { $crate::has_backfills($migrations) } {
                    $crate::continue_backfills(&call, method, command, $migrations)
                } else {
                    ::core::option::Option::None
                };
                if let ::core::option::Option::Some(step) = step {
                    return step;
                }
                $(if method == $crate::ON_ALARM {
                    let on_alarm: fn(&$crate::Command<'_>, $crate::Alarm) -> ::core::result::Result<(), $crate::Failure> = $on_alarm;
                    return $crate::answer(command, |alarm| on_alarm(&call, alarm));
                })?
                $(if method == $crate::ON_RESULT {
                    return $crate::answer(command, |mut result: $crate::CallResult| {
                        ::core::option::Option::None
                            $(.or_else(|| Self::$handler.take(&call, &mut result)))+
                            .unwrap_or_else(|| ::core::result::Result::Err(result.unhandled(Self::NAME)))
                    });
                })?
                <$first as $crate::Service<Self>>::apply(&call, method, command)
                    $(.or_else(|| <$service as $crate::Service<Self>>::apply(&call, method, command)))*
                    .unwrap_or_else(|| ::core::result::Result::Err($crate::unknown_method(Self::NAME, "commands", method)))
            }

            fn query(
                store: &dyn $crate::Store,
                context: &$crate::Context,
                method: &str,
                request: &[u8],
            ) -> ::core::result::Result<::std::vec::Vec<u8>, $crate::Failure> {
                let call = $crate::Query::new(store, context);
                <$first as $crate::Service<Self>>::query(&call, method, request)
                    $(.or_else(|| <$service as $crate::Service<Self>>::query(&call, method, request)))*
                    .unwrap_or_else(|| ::core::result::Result::Err($crate::unknown_method(Self::NAME, "queries", method)))
            }
        }

        $crate::module!(@export $module $(, $downgrade)?);
    };
    (@version) => { env!("CARGO_PKG_VERSION") };
    (@version $version:expr) => { $version };
    (@export $module:ident) => { $crate::export!($module); };
    (@export $module:ident, $downgrade:expr) => {
        impl $crate::Downgrade for $module {
            fn downgrade(
                store: &dyn $crate::Store,
                context: &$crate::Context,
                to_schema: u32,
            ) -> ::core::result::Result<(), $crate::Failure> {
                let downgrade: fn(&$crate::Command<'_>, u32) -> ::core::result::Result<(), $crate::Failure> = $downgrade;
                downgrade(&$crate::Command::new(store, context).for_module(<Self as $crate::Module>::NAME), to_schema)
            }
        }

        $crate::export_reversible!($module);
    };
}

/// Fails the compilation if the host would refuse the name or version at the upload.
#[doc(hidden)]
pub const fn check_label(label: &str) {
    let bytes = label.as_bytes();
    assert!(!bytes.is_empty() && bytes.len() <= 64, "a module's name and version have 1 to 64 bytes");
    let mut at = 0;
    while at < bytes.len() {
        assert!(!bytes[at].is_ascii_whitespace(), "a module's name and version have no white space");
        at += 1;
    }
}

/// Fails the compilation if the module would describe a service that it does not have, or would have one that it does
/// not describe.
#[doc(hidden)]
pub const fn check_services(described: &[usize]) {
    let mut at = 0;
    while at < described.len() {
        assert!(
            described[at] == described.len(),
            "`services` must have every service of the .proto files, from one call of telegraft_guest_build"
        );
        at += 1;
    }
}
