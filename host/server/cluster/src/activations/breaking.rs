//! Finds the changes of a module's services that break its clients, in protobuf's binary format or in JSON. Messages
//! are compared by their places in methods, since their names are never sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message;
use prost_reflect::{
    Cardinality, DescriptorPool, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor,
    prost_types::method_options::IdempotencyLevel,
};

/// Maximum number of changes that are named.
const REPORTED_MAX: usize = 20;
/// Maximum number of characters in the text of one.
const CHARACTERS_MAX: usize = 300;
/// Maximum number of fields and values that are compared. Each old message could meet each new one.
const COMPARED_MAX: usize = 200_000;

/// What the library for TypeScript adds to a module's `FileDescriptorSet`.
#[derive(Message)]
struct DescriptorExtensions {
    /// The full names of the methods that only machines can call.
    #[prost(string, repeated, tag = "52741")]
    internal: Vec<String>,
}

fn internal_methods(descriptors: &[u8]) -> BTreeSet<String> {
    DescriptorExtensions::decode(descriptors).unwrap_or_default().internal.into_iter().collect()
}

/// What breaks for the clients of the `old` descriptors, one line each.
pub(super) fn breaking_changes(old: &[u8], new: &[u8]) -> Vec<String> {
    // A module without descriptors may still have all methods.
    if old == new || new.is_empty() {
        return Vec::new();
    }
    let newly_internal = &internal_methods(new) - &internal_methods(old);
    let (Ok(old), Ok(new)) = (DescriptorPool::decode(old), DescriptorPool::decode(new)) else { return Vec::new() };
    let mut comparison = Comparison { newly_internal, ..Comparison::default() };
    for old_service in old.services() {
        let Some(new_service) = new.get_service_by_name(old_service.full_name()) else {
            comparison.note(&format!("the service {} is removed", old_service.full_name()));
            continue;
        };
        let methods: BTreeMap<_, _> = new_service.methods().map(|method| (method.name().to_owned(), method)).collect();
        old_service.methods().for_each(|method| comparison.compare_method(&method, methods.get(method.name())));
    }
    while let Some((old_message, new_message)) = comparison.queue.pop_front() {
        comparison.compare_message(&old_message, &new_message);
    }
    if comparison.compared > COMPARED_MAX {
        comparison.note("the services are too large to compare all of them");
    }
    comparison.changes
}

/// A breadth-first walk over the pairs of old and new types that are at the same place in a method.
#[derive(Default)]
struct Comparison {
    /// The breaking changes so far.
    changes: Vec<String>,
    newly_internal: BTreeSet<String>,
    /// The pairs of an old and a new message that are still to be compared.
    queue: VecDeque<(MessageDescriptor, MessageDescriptor)>,
    /// The names of the pairs of messages or enums that have been reached.
    seen: BTreeSet<(String, String)>,
    compared: usize,
}

impl Comparison {
    fn note(&mut self, change: &str) {
        let change: String = change.chars().take(CHARACTERS_MAX).collect();
        if self.changes.len() <= REPORTED_MAX && !self.changes.contains(&change) {
            self.changes.push(if self.changes.len() < REPORTED_MAX { change } else { "and more".to_owned() });
        }
    }

    /// Marks a pair of types with so many members as visited. Returns `false` if it was visited before, or if the
    /// comparison has reached [`COMPARED_MAX`].
    fn visit(&mut self, old: &str, new: &str, members: usize) -> bool {
        let is_new = self.compared <= COMPARED_MAX && self.seen.insert((old.to_owned(), new.to_owned()));
        if is_new {
            // Long names count too, since they are kept.
            self.compared += 1 + members + (old.len() + new.len()) / 64;
        }
        is_new
    }

    fn enqueue(&mut self, old: MessageDescriptor, new: MessageDescriptor) {
        if self.visit(old.full_name(), new.full_name(), old.fields().len() + new.fields().len()) {
            self.queue.push_back((old, new));
        }
    }

    /// Notes the changes of a method that break its callers, and queues its request and reply types for comparison.
    /// `new` is `None` if the new module lacks the method.
    fn compare_method(&mut self, old: &MethodDescriptor, new: Option<&MethodDescriptor>) {
        let name = format!("the method {}/{}", old.parent_service().name(), old.name());
        let Some(new) = new else { return self.note(&format!("{name} is removed")) };
        if method_kind(old) != method_kind(new) {
            return self.note(&format!("{name} changes from a {} to a {}", method_kind(old), method_kind(new)));
        }
        if self.newly_internal.contains(&format!("{}/{}", old.parent_service().full_name(), old.name())) {
            self.note(&format!("{name} becomes internal"));
        }
        self.enqueue(old.input(), new.input());
        self.enqueue(old.output(), new.output());
    }

    /// Notes the breaking changes of a message's fields, including fields that become required.
    fn compare_message(&mut self, old: &MessageDescriptor, new: &MessageDescriptor) {
        for field in old.fields() {
            if let Some(change) = self.compare_field(&field, new) {
                self.note(&format!("the field {}.{} {change}", old.name(), field.name()));
            }
        }
        let is_required = |field: &FieldDescriptor| field.cardinality() == Cardinality::Required;
        for field in new.fields().filter(is_required) {
            if !old.get_field(field.number()).as_ref().is_some_and(is_required) {
                self.note(&format!("the field {}.{} becomes required", new.name(), field.name()));
            }
        }
    }

    /// The breaking change of an `old` field itself, given the new `message`. Also goes on to the field's message or
    /// enum.
    fn compare_field(&mut self, old: &FieldDescriptor, message: &MessageDescriptor) -> Option<String> {
        let Some(new) = message.get_field_by_name(old.name()) else {
            return Some(match message.get_field(old.number()) {
                Some(other) => format!("leaves its number {} to {}", old.number(), other.name()),
                None => "is removed".to_owned(),
            });
        };
        if type_of(old) != type_of(&new) {
            return Some(format!("changes from {} to {}", type_of(old), type_of(&new)));
        }
        if old.number() != new.number() {
            return Some(format!("changes its number from {} to {}", old.number(), new.number()));
        }
        match (old.kind(), new.kind()) {
            (Kind::Message(old), Kind::Message(new)) => self.enqueue(old, new),
            (Kind::Enum(old), Kind::Enum(new)) => self.compare_enum(&old, &new),
            _ => {}
        }
        (old.json_name() != new.json_name()).then(|| "changes its name in JSON".to_owned())
    }

    /// Notes the values of an enum that are removed or get another number. Values are matched by name. Does nothing if
    /// `visit` declines the pair.
    fn compare_enum(&mut self, old: &EnumDescriptor, new: &EnumDescriptor) {
        if !self.visit(old.full_name(), new.full_name(), old.values().len()) {
            return;
        }
        for value in old.values() {
            let name = value.name();
            let before = value.number();
            match new.get_value_by_name(name).map(|value| value.number()) {
                None => self.note(&format!("the value {name} is removed")),
                Some(now) if now != before => self.note(&format!("the value {name} changes from {before} to {now}")),
                Some(_) => {}
            }
        }
    }
}

/// The word for a method's kind in messages. A method that streams its replies is a subscription, even if it is marked
/// as having no side effects.
fn method_kind(method: &MethodDescriptor) -> &'static str {
    let options = method.method_descriptor_proto().options.as_ref();
    if method.is_server_streaming() {
        "subscription"
    } else if options.is_some_and(|options| options.idempotency_level() == IdempotencyLevel::NoSideEffects) {
        "read"
    } else {
        "write"
    }
}

/// Such as `repeated int64`, or `message`.
fn type_of(field: &FieldDescriptor) -> String {
    let one = match field.kind() {
        Kind::Message(_) if field.is_map() => "map".to_owned(),
        Kind::Message(_) => "message".to_owned(),
        Kind::Enum(_) => "enum".to_owned(),
        scalar => format!("{scalar:?}"),
    };
    if field.is_list() { format!("repeated {one}") } else { one }
}

#[cfg(test)]
mod tests {
    use prost_reflect::prost_types::{
        DescriptorProto, EnumDescriptorProto, EnumValueDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
        FileDescriptorSet, MethodDescriptorProto, ServiceDescriptorProto,
        field_descriptor_proto::{Label, Type},
    };

    use super::*;

    type Edit = fn(&mut FileDescriptorProto);

    fn field(name: &str, number: i32, kind: Type, of: Option<&str>) -> FieldDescriptorProto {
        let name = Some(name.to_owned());
        let type_name = of.map(str::to_owned);
        FieldDescriptorProto { name, number: Some(number), r#type: Some(kind.into()), type_name, ..Default::default() }
    }

    /// A service whose one message contains itself.
    fn service(message: &str, edit: Edit) -> Vec<u8> {
        let text = |text: &str| Some(text.to_owned());
        let field = vec![
            field("id", 1, Type::Int64, None),
            field("next", 2, Type::Message, Some(message)),
            field("state", 3, Type::Enum, Some("State")),
        ];
        let value = [("OPEN", 0), ("DONE", 1)].map(|(name, number)| EnumValueDescriptorProto {
            name: text(name),
            number: Some(number),
            options: None,
        });
        let input_type = text(message);
        let output_type = text(message);
        let method = vec![MethodDescriptorProto { name: text("Put"), input_type, output_type, ..Default::default() }];
        let mut file = FileDescriptorProto {
            name: text("desk.proto"),
            message_type: vec![DescriptorProto { name: text(message), field, ..Default::default() }],
            enum_type: vec![EnumDescriptorProto { name: text("State"), value: value.into(), ..Default::default() }],
            service: vec![ServiceDescriptorProto { name: text("Desk"), method, options: None }],
            ..Default::default()
        };
        edit(&mut file);
        FileDescriptorSet { file: vec![file] }.encode_to_vec()
    }

    #[test]
    fn each_breaking_change_is_named_once() {
        let cases: [(Edit, &str); 10] = [
            (|file| file.service.clear(), "the service Desk is removed"),
            (|file| file.service[0].method.clear(), "the method Desk/Put is removed"),
            (|file| file.service[0].method[0].server_streaming = Some(true), "from a write to a subscription"),
            (|file| file.message_type[0].field.truncate(2), "the field Note.state is removed"),
            (|file| file.message_type[0].field[0].number = Some(9), "Note.id changes its number from 1 to 9"),
            (|file| file.message_type[0].field[0].name = Some("key".into()), "Note.id leaves its number 1 to key"),
            (|file| file.message_type[0].field[0].set_type(Type::Double), "Note.id changes from int64 to double"),
            (|file| file.message_type[0].field[0].set_label(Label::Repeated), "from int64 to repeated int64"),
            (|file| file.message_type[0].field[0].set_label(Label::Required), "Note.id becomes required"),
            (|file| file.enum_type[0].value.truncate(1), "the value DONE is removed"),
        ];
        for (edit, expected) in cases {
            let found = breaking_changes(&service("Note", |_| {}), &service("Note", edit));
            assert!(found.len() == 1 && found[0].ends_with(expected), "{expected}: {found:?}");
        }
    }

    #[test]
    fn a_method_that_becomes_internal_is_named_and_one_that_stays_so_is_not() {
        let public = service("Note", |_| {});
        let internal = |message: &str| [service(message, |_| {}), b"\xaa\xe0\x19\x08Desk/Put".to_vec()].concat();
        assert_eq!(breaking_changes(&public, &internal("Note")), ["the method Desk/Put becomes internal"]);
        assert!(breaking_changes(&internal("Note"), &internal("Ticket")).is_empty());
        assert!(breaking_changes(&internal("Note"), &public).is_empty());
    }

    #[test]
    fn a_new_field_and_another_name_of_a_message_break_nothing() {
        let old = service("Note", |_| {});
        let new = service("Ticket", |file| file.message_type[0].field.push(field("urgent", 4, Type::Bool, None)));
        assert!(breaking_changes(&old, &new).is_empty());
        assert_eq!(breaking_changes(&new, &old), ["the field Ticket.urgent is removed"]);
    }
}
