//! The requirements for a service that a module can implement.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
    ServiceDescriptorProto,
    field_descriptor_proto::{Label, Type},
    method_options::IdempotencyLevel,
};

use crate::{descriptors::Descriptors, error::Error};

/// Rejects services that a module cannot implement, in whatever language.
pub(crate) fn check(descriptors: &Descriptors) -> Result<(), Error> {
    for file in &descriptors.files.file {
        if let Some(message) = find_message_set(&file.message_type) {
            let what = format!(
                "the message {} has the option message_set_wire_format, an old encoding that only few protobuf libraries \
                 can read: leave out the option",
                message.name()
            );
            return Err(service_error(file, what));
        }
    }
    let mut has_service = false;
    for (file, service) in services(&descriptors.files) {
        has_service = true;
        check_methods(&descriptors.files, service, &full_name(file, service), &descriptors.linearizable)
            .map_err(|what| service_error(file, what))?;
    }
    if has_service {
        return Ok(());
    }
    let what = "there is no service: a module's methods are the rpcs of one, as in `service Polls { rpc Vote(VoteRequest) \
                returns (VoteReply); }`";
    Err(Error::Service { file: descriptors.own.join(", "), what: what.to_owned() })
}

/// Rejects services whose Rust code would not compile.
pub(crate) fn check_rust(descriptors: &Descriptors) -> Result<(), Error> {
    let own = |file: &&FileDescriptorProto| descriptors.own.iter().any(|name| name == file.name());
    if let Some(file) = descriptors.files.file.iter().filter(own).find(|file| file.package().is_empty()) {
        let what = "there is no package: add one below the syntax, for example `package poll.v1;`";
        return Err(service_error(file, what.to_owned()));
    }
    for file in &descriptors.files.file {
        // Messages of `google.protobuf` are extended by options of descriptors, which no module receives.
        let is_lost = |field: &&FieldDescriptorProto| !field.extendee().starts_with(".google.protobuf.");
        if let Some(field) = extensions(&file.extension, &file.message_type).into_iter().find(is_lost) {
            let what = format!(
                "the field {} extends the message {}: the generated Rust code knows no extensions and would lose its value; \
                 make it a field of the message",
                field.name(),
                field.extendee().trim_start_matches('.')
            );
            return Err(service_error(file, what));
        }
    }
    for (file, service) in services(&descriptors.files) {
        check_names(&descriptors.files, file, service).map_err(|what| service_error(file, what))?;
    }
    Ok(())
}

/// The fields that extend messages, on this level (`own`) and within its messages.
fn extensions<'a>(own: &'a [FieldDescriptorProto], messages: &'a [DescriptorProto]) -> Vec<&'a FieldDescriptorProto> {
    let nested = messages.iter().flat_map(|message| extensions(&message.extension, &message.nested_type));
    own.iter().chain(nested).collect()
}

/// The first message with the encoding of a `MessageSet`, among these and within them.
fn find_message_set(messages: &[DescriptorProto]) -> Option<&DescriptorProto> {
    messages.iter().find_map(|message| {
        let is_set = message.options.as_ref().is_some_and(|options| options.message_set_wire_format());
        if is_set { Some(message) } else { find_message_set(&message.nested_type) }
    })
}

/// The services in the descriptors, which do not include those of imported files.
fn services(files: &FileDescriptorSet) -> impl Iterator<Item = (&FileDescriptorProto, &ServiceDescriptorProto)> {
    files.file.iter().flat_map(|file| file.service.iter().map(move |service| (file, service)))
}

/// The package and the name of each service.
pub(crate) fn names(files: &FileDescriptorSet) -> BTreeSet<(String, String)> {
    services(files).map(|(file, service)| (file.package().to_owned(), service.name().to_owned())).collect()
}

/// Returns the descriptors with the services of imported files, so that the module can call them.
///
/// An imported service or method is left out if its Rust name is taken or does not begin with a letter. That is not an
/// error, because the module may have imported the file only for its messages.
pub(crate) fn with_callable_services(descriptors: &Descriptors) -> Result<FileDescriptorSet, prost::DecodeError> {
    let mut taken = BTreeSet::new();
    for file in &descriptors.files.file {
        let types = file.message_type.iter().map(|it| it.name()).chain(file.enum_type.iter().map(|it| it.name()));
        let services = file.service.iter().flat_map(|it| [it.name().to_owned(), dispatcher_name(it.name())]);
        taken.extend(
            types.map(str::to_owned).chain(services).map(|name| (file.package().to_owned(), comparison_key(&name))),
        );
    }
    let has_letter_first = |name: &str| comparison_key(name).starts_with(char::is_alphabetic);
    let mut files = FileDescriptorSet::decode(descriptors.with_imported_services.as_slice())?;
    for file in files.file.iter_mut().filter(|file| !descriptors.own.iter().any(|name| name == file.name())) {
        let package = file.package().to_owned();
        file.service.retain(|it| {
            has_letter_first(it.name()) && taken.insert((package.clone(), comparison_key(&dispatcher_name(it.name()))))
        });
        for service in &mut file.service {
            let mut names = BTreeSet::new();
            service.method.retain(|it| has_letter_first(it.name()) && names.insert(comparison_key(it.name())));
        }
    }
    Ok(files)
}

fn service_error(file: &FileDescriptorProto, what: String) -> Error {
    Error::Service { file: file.name().to_owned(), what }
}

fn full_name(file: &FileDescriptorProto, service: &ServiceDescriptorProto) -> String {
    match file.package() {
        "" => service.name().to_owned(),
        package => format!("{package}.{}", service.name()),
    }
}

/// `linearizable` has the full names of the methods with the option `telegraft_linearizable`.
fn check_methods(
    files: &FileDescriptorSet,
    service: &ServiceDescriptorProto,
    name: &str,
    linearizable: &BTreeSet<String>,
) -> Result<(), String> {
    if service.method.is_empty() {
        return Err(format!("the service {name} has no rpc: add at least one"));
    }
    for method in &service.method {
        let path = format!("{name}/{}", method.name());
        if !linearizable.contains(&path) {
            continue;
        }
        if subscription_fields(files, method).is_some() {
            return Err(format!(
                "the subscription {path} has the option telegraft_linearizable, which is only for reads: leave it out"
            ));
        }
        if !is_query(method.options.as_ref()) {
            return Err(format!(
                "the method {path} has the option telegraft_linearizable, which is only for reads: add `option \
                 idempotency_level = NO_SIDE_EFFECTS;`, or leave out the option, because every write is linearizable"
            ));
        }
    }
    Ok(())
}

/// The numbers of the fields that the host uses in a subscription: one of the request, and one of the stream's message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SubscriptionFields {
    pub after: i32,
    pub position: i32,
}

/// The subscriptions of all services, by their full names.
pub(crate) fn subscriptions(files: &FileDescriptorSet) -> BTreeMap<String, SubscriptionFields> {
    let mut subscriptions = BTreeMap::new();
    for (file, service) in services(files) {
        for method in &service.method {
            if let Some(fields) = subscription_fields(files, method) {
                subscriptions.insert(format!("{}/{}", full_name(file, service), method.name()), fields);
            }
        }
    }
    subscriptions
}

/// A method is a subscription if it streams only its replies, and has `string after` and `string position`.
fn subscription_fields(files: &FileDescriptorSet, method: &MethodDescriptorProto) -> Option<SubscriptionFields> {
    if method.client_streaming() || !method.server_streaming() {
        return None;
    }
    let number = |message: &str, name: &str| {
        let is_wanted = |field: &&FieldDescriptorProto| {
            field.name() == name && field.r#type() == Type::String && field.label() != Label::Repeated
        };
        let message = find_message(files, message.trim_start_matches('.'))?;
        message.field.iter().find(is_wanted).map(FieldDescriptorProto::number)
    };
    let after = number(method.input_type(), "after")?;
    let position = number(method.output_type(), "position")?;
    Some(SubscriptionFields { after, position })
}

/// What the names of a method's further functions begin with: a method that runs in steps has one for its polls, and
/// one for the end of its requests if it streams them.
fn step_prefixes(files: &FileDescriptorSet, method: &MethodDescriptorProto) -> &'static [&'static str] {
    if method.client_streaming() {
        &["end", "poll"]
    } else if method.server_streaming() && subscription_fields(files, method).is_none() {
        &["poll"]
    } else {
        &[]
    }
}

/// The message with this full name.
fn find_message<'a>(files: &'a FileDescriptorSet, name: &str) -> Option<&'a DescriptorProto> {
    files.file.iter().find_map(|file| {
        let path =
            if file.package().is_empty() { name } else { name.strip_prefix(file.package())?.strip_prefix('.')? };
        let mut found: Option<&DescriptorProto> = None;
        for part in path.split('.') {
            let level = found.map_or(&file.message_type, |outer| &outer.nested_type);
            found = Some(level.iter().find(|message| message.name() == part)?);
        }
        found
    })
}

/// Rejects a service if two of its methods, or its generated types and a message or enum of its package, would have the
/// same name in Rust. The error is the message for the author.
fn check_names(
    files: &FileDescriptorSet,
    file: &FileDescriptorProto,
    service: &ServiceDescriptorProto,
) -> Result<(), String> {
    let name = full_name(file, service);
    for (number, method) in service.method.iter().enumerate() {
        let same = |other: &&MethodDescriptorProto| comparison_key(other.name()) == comparison_key(method.name());
        if let Some(other) = service.method.iter().take(number).find(same) {
            let first = other.name();
            let second = method.name();
            return Err(format!(
                "the methods {first} and {second} of {name} would have the same function name in Rust: rename one"
            ));
        }
        for prefix in step_prefixes(files, method) {
            let taken = format!("{prefix}{}", comparison_key(method.name()));
            if let Some(other) = service.method.iter().find(|other| comparison_key(other.name()) == taken) {
                let stream = method.name();
                let other = other.name();
                return Err(format!(
                    "the stream {stream} of {name} gets a function `{prefix}_…` in Rust, which would have the same \
                     name as the method {other}: rename one"
                ));
            }
        }
    }
    // The trait and the dispatching type are in the same namespace as the messages.
    let generated = [upper_camel(service.name()), dispatcher_name(&upper_camel(service.name()))];
    let siblings = files.file.iter().filter(|other| other.package() == file.package());
    for sibling in siblings {
        let messages = sibling.message_type.iter().map(|message| message.name());
        let mut types = messages.chain(sibling.enum_type.iter().map(|item| item.name()));
        if let Some(taken) = types.find(|taken| generated.contains(&upper_camel(taken))) {
            return Err(format!(
                "the message {taken} has the same name as the code generated for the service {name}: rename it"
            ));
        }
    }
    Ok(())
}

/// Whether the method is a read, which does not go through the log.
pub(crate) fn is_query(options: Option<&prost_types::MethodOptions>) -> bool {
    options.is_some_and(|options| options.idempotency_level() == IdempotencyLevel::NoSideEffects)
}

/// The name of a service's dispatching type.
pub(crate) fn dispatcher_name(service: &str) -> String {
    format!("{service}Service")
}

/// A name for comparisons only: equal if prost's names would be equal.
fn comparison_key(name: &str) -> String {
    name.chars().filter(|letter| *letter != '_').map(|letter| letter.to_ascii_lowercase()).collect()
}

fn upper_camel(name: &str) -> String {
    let mut letters = name.chars();
    letters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(letters).filter(|c| *c != '_').collect()
}
