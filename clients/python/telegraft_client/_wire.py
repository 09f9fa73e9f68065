"""The messages of telegraft.v1 and google.rpc that the library uses. They are in a pool of their own, so they neither
conflict with a program's generated code nor tie it to one version of protobuf."""

from typing import TYPE_CHECKING, Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

# The fields of each message, numbered from 1 unless `=` gives a number. `[]` marks a repeated field.
_MESSAGES = {
    "WriteCall": (
        "machine:string method:string payload:bytes client_id:string request_id:uint64 expires_index:uint64 "
        "origin:string=100"
    ),
    "ReadCall": "machine:string method:string payload:bytes consistency:int32 min_index:uint64 origin:string=100",
    "CallReply": "payload:bytes index:uint64 origin:string=100",
    "LocateMachine": "machine:string",
    "MachineLocation": "index:uint64 leader:string origin:string=100 principal:string=101",
    "StreamCall": "id:uint64 timeout_ms:uint32 write:WriteCall read:ReadCall",
    "StreamReply": "id:uint64 reply:CallReply failure:CallFailure",
    "CallFailure": "code:int32 message:string details:bytes",
    "WatchEvents": "machine:string topics:string[] after:string prefixes:string[] method:string request:bytes",
    "Event": "position:string topic:string payload:bytes time_us:uint64 origin:string",
    "LiveReads": "machine:string reads:LiveRead[] min_index:uint64 origin:string",
    "LiveRead": "method:string payload:bytes digest:bytes",
    "LiveResults": "index:uint64 results:LiveResult[] origin:string",
    "LiveResult": "read:uint32 digest:bytes payload:bytes failure:CallFailure",
    "Status": "code:int32 message:string details:Any[]",
    "Any": "type_url:string value:bytes",
    "ErrorInfo": "reason:string domain:string metadata:Pair[]",
    "Pair": "key:string value:string",
    "RetryInfo": "retry_delay:Duration",
    "Duration": "seconds:int64 nanos:int32",
}


def _classes() -> dict[str, type]:
    Field = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="wire.proto", syntax="proto3")
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for position, described in enumerate(fields.split(), 1):
            text, _, number = described.partition("=")
            field_name, kind = text.removesuffix("[]").split(":")
            label = Field.LABEL_REPEATED if text.endswith("[]") else Field.LABEL_OPTIONAL
            field = message.field.add(name=field_name, number=int(number or position), label=label)
            if kind in _MESSAGES:
                field.type, field.type_name = Field.TYPE_MESSAGE, f".{kind}"
            else:
                field.type = Field.Type.Value(f"TYPE_{kind.upper()}")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {name: message_factory.GetMessageClass(pool.FindMessageTypeByName(name)) for name in _MESSAGES}


globals().update(_classes())

if TYPE_CHECKING:

    def __getattr__(name: str) -> Any: ...
