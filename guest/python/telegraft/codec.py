"""Encodes and decodes messages, with the pure-Python implementation of `protobuf`. The classes are created from the
service's descriptors when the component is built, so there is no generated code, and nothing to import at run time.
"""

from collections.abc import Iterable, Mapping
from functools import cache
from operator import attrgetter
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message

from .encoder import encoder_of

_NO_SIDE_EFFECTS = descriptor_pb2.MethodOptions.NO_SIDE_EFFECTS

#: Names that a message's class needs for itself. `self` is the first parameter of its constructor.
_RESERVED = frozenset(dir(Message)) | frozenset(
    """
    DESCRIPTOR Extensions FindInitializationErrors RegisterExtension _AssureWritable _CheckCalledFromGeneratedFile
    _Clear _InternalParse _InternalSerialize _ListFieldsItemKey _Modified _SetFrozen _UpdateOneofState __bool__
    __del__ __getattr__ __len__ __weakref__ _cached_byte_size _cached_byte_size_dirty _fields _fields_by_tag _frozen
    _internal_assign _is_present_in_parent _listener _listener_for_children _message_set_decoders_by_tag _oneofs
    _unknown_fields self
    """.split()
)

#: By the full name of a message: the fields that have another name in Python, from their names in the .proto file.
_renamed: dict[str, dict[str, str]] = {}

#: What a function returns if the host will ignore its reply. An empty dict would not do for a message with required fields.
NO_REPLY = object()


class Malformed(Exception):
    """The bytes are not a valid message."""


class Method:
    """A method of a service: its name, the same with its service ("Polls/CreatePoll") and with the package ("poll.v1.Polls/CreatePoll"),
    whether it is a query, what it streams, and the classes of its messages.

    `is_stream` says that it is a subscription: a query that selects keys, and whose messages writes emit, each with a key. Any
    other method that streams `runs_in_steps`."""

    def __init__(self, package, service, descriptor):
        self.name = descriptor.name
        self.service = service
        self.short = f"{service}/{descriptor.name}"
        self.path = f"{package}.{self.short}" if package else self.short
        self.request = message_class(descriptor.input_type)
        self.reply = message_class(descriptor.output_type)
        self.streams_requests = descriptor.client_streaming
        self.streams_replies = descriptor.server_streaming
        can_resume = _has_string(self.request, "after") and _has_string(self.reply, "position")
        self.is_stream = self.streams_replies and not self.streams_requests and can_resume
        self.runs_in_steps = (self.streams_requests or self.streams_replies) and not self.is_stream
        self.is_query = self.is_stream or descriptor.options.idempotency_level == _NO_SIDE_EFFECTS
        # Computed now, during the build, instead of in each call.
        _has_renamed(self.reply.DESCRIPTOR)

    def emit(self, store, key, fields):
        """Emits a message of this method's stream for the subscribers that have selected `key`. Leave its `position` unset."""
        store.emit(self.topic(key), encode(self.reply, fields))

    def follow(self, store, key, other):
        """From here on, the subscribers that have selected `key` also get the messages of `other`. Call it exactly when the
        keys that the method returns for them gain `other`; `key` must always be among these."""
        store.follow(self.topic(key), self.topic(other))

    def unfollow(self, store, key, other):
        """The opposite of `follow`: call it exactly when the selected keys lose `other`."""
        store.unfollow(self.topic(key), self.topic(other))

    def recheck(self, store, key):
        """Has the method select again for the subscribers that have selected `key`, before they get any later message. If it now
        raises, their subscriptions end with that failure."""
        store.recheck(self.topic(key))

    def topic(self, key):
        """The topic of the messages with this key."""
        if self.runs_in_steps:
            raise TypeError(f"{self.short} is not a subscription, which has the fields `string after` and `string position`")
        if not self.is_stream:
            raise TypeError(f"{self.short} does not stream its replies")
        return self.path + "/" + key


def _has_string(kind: Any, name: str) -> bool:
    field = kind.DESCRIPTOR.fields_by_name.get(name)
    return bool(field) and field.type == field.TYPE_STRING and not field.is_repeated


def _host_messages(**messages):
    """The classes of messages of the host. Each has its fields in the order of their numbers, as "name TYPE". A type is a scalar
    in capitals or one of the messages, and "repeated" or "oneof" may follow it."""

    def field(number, name, kind, modifier=""):
        typed = {"type": f"TYPE_{kind}"} if kind.isupper() else {"type": "TYPE_MESSAGE", "type_name": f".{kind}"}
        label = "LABEL_REPEATED" if modifier == "repeated" else "LABEL_OPTIONAL"
        return {"name": name, "number": number, "label": label, "oneof_index": 0 if modifier == "oneof" else None, **typed}

    def message(name, fields):
        listed = [field(number, *text.split()) for number, text in enumerate(fields.split(","), 1) if text]
        return {"name": name, "field": listed, "oneof_decl": [{"name": "one"}] if " oneof" in fields else []}

    pool = descriptor_pool.DescriptorPool()
    described = [message(name, fields) for name, fields in messages.items()]
    pool.Add(descriptor_pb2.FileDescriptorProto(name="host", syntax="proto3", message_type=described))
    return {name: message_factory.GetMessageClass(pool.FindMessageTypeByName(name)) for name in messages}


_OF_THE_HOST = _host_messages(
    Selection="keys STRING repeated, prefixes STRING repeated",
    Alarm="name STRING, payload BYTES, at_us UINT64, failures UINT32",
    Empty="",
    Header="name STRING, value STRING",
    Response="status UINT32, headers Header repeated, body BYTES",
    Error="code UINT32, message STRING, may_have_arrived BOOL",
    Result="id UINT64, handler STRING, value BYTES, failures UINT32, response Response oneof, reply BYTES oneof, failure Error oneof, "
    "part BYTES oneof, offset UINT64",
    StreamStep="method STRING, kind UINT32, message BYTES, cursor BYTES",
    StreamStepResult="messages BYTES repeated, cursor BYTES, polls BOOL, finishes BOOL",
    ErrorInfo="reason STRING, domain STRING",
)

#: What the function of a subscription returns: `telegraft.v1.TopicSelection`.
Selection = _OF_THE_HOST["Selection"]

#: The request and the reply of a drop.
Empty = _OF_THE_HOST["Empty"]

#: An alarm that fires: `telegraft.v1.Alarm`.
Alarm = _OF_THE_HOST["Alarm"]

#: How a call has ended: `telegraft.v1.CallResult`.
Result = _OF_THE_HOST["Result"]

#: The request and the reply of a stream's step, as in the package `telegraft.v1`.
StreamStep = _OF_THE_HOST["StreamStep"]
StreamStepResult = _OF_THE_HOST["StreamStepResult"]

#: The first fields of `google.rpc.ErrorInfo`.
ErrorInfo = _OF_THE_HOST["ErrorInfo"]


def message_class(name: str) -> Any:
    """The class of a message that `load` has loaded, by its full name."""
    return message_factory.GetMessageClass(descriptor_pool.Default().FindMessageTypeByName(name.removeprefix(".")))


@cache
def load(service: bytes) -> Any:
    """Creates the classes of the messages in a serialized `FileDescriptorSet`, and returns its files."""
    files = descriptor_pb2.FileDescriptorSet.FromString(service).file
    # The pool of all generated code: a `Timestamp` of the service has the class `timestamp_pb2.Timestamp`.
    pool = descriptor_pool.Default()
    for file in files:
        try:
            pool.FindFileByName(file.name)
        except KeyError:
            _rename_fields(file.package, file.message_type)
            pool.Add(file)
    # A message's class knows only the extensions that were loaded before it was created, so load all files first.
    names = [file.name for file in files]
    for name in names:
        pool.FindFileByName(name)
    # This also creates the classes of messages that only extensions use.
    message_factory.GetMessageClassesForFiles(names, pool)
    for name, fields in _renamed.items():
        if "self" in fields:
            message_class(name).self = property(attrgetter(fields["self"]))
    return files


def methods_of(service):
    """The methods of all services in a serialized `FileDescriptorSet`, in its order."""
    files = load(service)
    return [Method(file.package, found.name, method) for file in files for found in file.service for method in found.method]


def _rename_fields(scope: str, messages: Iterable[descriptor_pb2.DescriptorProto]) -> None:
    """Appends `_` to the name of each field that its message's class could not have, until the name is free."""
    for message in messages:
        full_name = f"{scope}.{message.name}" if scope else message.name
        reserved = _RESERVED | {f"{field.name.upper()}_FIELD_NUMBER" for field in message.field}
        taken = reserved | {member.name for member in (*message.field, *message.oneof_decl)}
        for field in message.field:
            if field.name in reserved:
                name = field.name
                while name in taken:
                    name += "_"
                taken |= {name}
                _renamed.setdefault(full_name, {})[field.name] = name
                field.name = name
        _rename_fields(full_name, message.nested_type)


@cache
def _has_renamed(message: Descriptor) -> bool:
    """Whether a field of the message, at any depth, has another name in Python."""
    found = [message]
    for outer in found:
        found += {field.message_type for field in outer.fields if field.message_type}.difference(found)
    return any(inner.full_name in _renamed for inner in found)


def _with_python_names(message: Descriptor, fields: object) -> object:
    """The fields of a message by their names in Python, at every depth. Anything but a dict stays as it is."""
    if not isinstance(fields, dict) or message.file.package == "google.protobuf":
        return fields
    names = _renamed.get(message.full_name, {})
    found = {}
    for name, value in fields.items():
        name = names.get(name, name)
        field = message.fields_by_name.get(name)
        inner = field.message_type if field and value is not None else None
        if inner and inner.GetOptions().map_entry:
            if of_values := inner.fields_by_name["value"].message_type:
                value = {key: _with_python_names(of_values, value[key]) for key in value}
        elif inner and field.is_repeated:
            value = [_with_python_names(inner, item) for item in value]
        elif inner:
            value = _with_python_names(inner, value)
        found[name] = value
    return found


def decode(kind: Any, data: bytes) -> Any:
    """Decodes a message of this class. Raises `Malformed`."""
    try:
        return kind.FromString(data)
    except (DecodeError, ValueError) as error:
        # A string that is not UTF-8 is a ValueError.
        raise Malformed(str(error)) from None


def encode(kind: Any, fields: Any) -> bytes:
    """Encodes a message of this class, or one with these fields: a dict, whose values can be dicts and messages too. Raises
    ValueError or TypeError if they do not match the message."""
    if _renamed and _has_renamed(kind.DESCRIPTOR):
        fields = _with_python_names(kind.DESCRIPTOR, fields)
    if isinstance(fields, kind):
        return fields.SerializeToString(deterministic=True)
    if not isinstance(fields, (dict, Mapping)):
        name = kind.DESCRIPTOR.full_name
        raise TypeError(f"{name} must be a dict of its fields or a message of its class, not {type(fields).__name__}")
    return encoder_of(kind.DESCRIPTOR).encode(fields)
