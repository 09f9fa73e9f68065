// A counter with a gRPC service. docs/modules/other-languages.md says how to build it.
// The generated bindings expect the exports in a package of this name.
package export_telegraft_machine_machine

import (
	"fmt"
	"runtime/debug"
	"time"

	wit "go.bytecodealliance.org/pkg/wit/types"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/descriptorpb"

	"wit_component/counterpb"
	machine "wit_component/telegraft_machine_machine"
	store "wit_component/telegraft_machine_store"
	types "wit_component/telegraft_machine_types"
)

type Reply = wit.Result[[]byte, types.Failure]

func init() {
	// A collection that begins while the host copies a value into the module ends the call.
	debug.SetGCPercent(-1)
}

func Describe() machine.Description {
	file := protodesc.ToFileDescriptorProto(counterpb.File_counter_proto)
	service := encode(&descriptorpb.FileDescriptorSet{File: []*descriptorpb.FileDescriptorProto{file}})
	return machine.Description{Name: "go-counter", Version: "1", Schema: 1, Service: service}
}

func Init(_ types.Context, fromSchema wit.Option[uint32]) wit.Result[wit.Unit, types.Failure] {
	if fromSchema.IsNone() {
		run("CREATE TABLE additions (amount INTEGER NOT NULL, time TEXT NOT NULL) STRICT")
	}
	return wit.Ok[wit.Unit, types.Failure](wit.Unit{})
}

func Apply(_ types.Context, method string, command []byte) Reply {
	if method != "counter.v1.Counter/Add" {
		return reject(types.FailureCode_Unimplemented, "there is no write "+method)
	}
	var request counterpb.AddRequest
	if proto.Unmarshal(command, &request) != nil || request.Amount <= 0 {
		return reject(types.FailureCode_InvalidArgument, "the amount must be positive")
	}
	fmt.Println("adding", request.Amount)
	amount := store.MakeValueInteger(int64(request.Amount))
	now := store.MakeValueText(time.Now().Format(time.RFC3339Nano))
	run("INSERT INTO additions VALUES (?, ?)", amount, now)
	return total()
}

func Query(_ types.Context, method string, _ []byte) Reply {
	if method != "counter.v1.Counter/Get" {
		return reject(types.FailureCode_Unimplemented, "there is no read "+method)
	}
	return total()
}

func total() Reply {
	value := run("SELECT coalesce(sum(amount), 0) FROM additions").Values[0].Integer()
	return wit.Ok[[]byte, types.Failure](encode(&counterpb.Total{Value: value}))
}

func reject(code types.FailureCode, message string) Reply {
	return wit.Err[[]byte](types.Failure{Code: code, Message: message})
}

// run runs a statement that must succeed. A panic ends the call, and the host undoes its changes.
func run(sql string, params ...store.Value) store.Rows {
	result := store.Query(sql, params)
	if result.IsErr() {
		panic(fmt.Sprint(sql, ": ", result.Err()))
	}
	return result.Ok()
}

func encode(message proto.Message) []byte {
	bytes, err := proto.Marshal(message)
	if err != nil {
		panic(err)
	}
	return bytes
}
