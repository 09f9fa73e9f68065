;; Calls the imports of `replies` and `continuity` as a script says. `apply` first adds a row, which shows whether it is undone.
;;
;; `apply` and `query` look for the script's mark in their request, so a script also works inside an alarm or a step. The scripts
;; of `describe` and `init` are filled in, like the service. A script runs at the address 0x10000. Its numbers are little-endian:
;;
;;   0   the mark "[script]"
;;   8   the function: 0 none, 1 wait, 2 answer-with, 3 set-status, 4 serving-since-us, 5 generation, 6 set of `alarms`
;;   12  how often it is called; 0 for endlessly
;;   16  its four arguments, of 4 bytes each
;;   32  the result of `apply` or `query`, in the canonical ABI
;;   48  the bytes that the arguments and the result point to
(component
  (import "telegraft:machine/store@0.2.0" (instance $store
    (type $v (variant (case "null") (case "integer" s64) (case "real" f64) (case "text" string) (case "blob" (list u8))))
    (export "value" (type $value (eq $v)))
    (type $e (variant (case "constraint" string) (case "invalid" string) (case "denied" string) (case "too-large" string)))
    (export "error" (type $error (eq $e)))
    (export "execute" (func (param "sql" string) (param "params" (list $value)) (result (result u64 (error $error)))))))
  (import "telegraft:machine/alarms@0.2.0" (instance $alarms
    (export "set" (func (param "name" string) (param "at-us" u64) (param "payload" (list u8))))))
  (import "telegraft:machine/replies@0.2.0" (instance $replies
    (type $d (record (field "type-url" string) (field "value" (list u8))))
    (export "detail" (type $detail (eq $d)))
    (export "wait" (func))
    (export "answer-with" (func (param "method" string) (param "request" (list u8))))
    (export "set-status" (func (param "code" u8) (param "details" (list $detail))))))
  (import "telegraft:machine/continuity@0.2.0" (instance $continuity
    (export "serving-since-us" (func (result u64)))
    (export "generation" (func (result u64)))))

  (core module $heap
    (memory (export "memory") 32)
    (global $next (mut i32) (i32.const 0x100000))
    (func (export "realloc") (param i32 i32 i32 i32) (result i32)
      (global.get $next)
      (global.set $next (i32.and (i32.add (i32.add (global.get $next) (local.get 3)) (i32.const 15)) (i32.const -16)))))
  (core instance $heap (instantiate $heap))
  (alias core export $heap "memory" (core memory $memory))
  (alias core export $heap "realloc" (core func $realloc))
  (core func $execute (canon lower (func $store "execute") (memory $memory) (realloc $realloc)))
  (core func $set_alarm (canon lower (func $alarms "set") (memory $memory)))
  (core func $wait (canon lower (func $replies "wait")))
  (core func $answer_with (canon lower (func $replies "answer-with") (memory $memory)))
  (core func $set_status (canon lower (func $replies "set-status") (memory $memory)))
  (core func $serving_since (canon lower (func $continuity "serving-since-us")))
  (core func $generation (canon lower (func $continuity "generation")))

  (core module $main
    (import "heap" "memory" (memory 32))
    (import "host" "execute" (func $execute (param i32 i32 i32 i32 i32)))
    (import "host" "set-alarm" (func $set_alarm (param i32 i32 i64 i32 i32)))
    (import "host" "wait" (func $wait))
    (import "host" "answer-with" (func $answer_with (param i32 i32 i32 i32)))
    (import "host" "set-status" (func $set_status (param i32 i32 i32)))
    (import "host" "serving-since" (func $serving_since (result i64)))
    (import "host" "generation" (func $generation (result i64)))
    ;; The last value of `continuity`.
    (global $number (mut i64) (i64.const 0))

    ;; The description: the name and the version at 0x400, the schema, and the service at 0x4000.
    (data (i32.const 0x300) "\00\04\00\00\07\00\00\00\07\04\00\00\01\00\00\00{schema}\00\40\00\00{service_bytes}")
    (data (i32.const 0x400) "replies1")
    (data (i32.const 0x500) "CREATE TABLE IF NOT EXISTS t (v)")
    (data (i32.const 0x600) "INSERT INTO t VALUES (1)")
    (data (i32.const 0x700) "[script]")
    (data (i32.const 0x1000) "{describe}")
    (data (i32.const 0x2000) "{init}")
    (data (i32.const 0x4000) "{service}")

    (func $argument (param $position i32) (result i32)
      (i32.load offset=0x10010 (i32.mul (local.get $position) (i32.const 4))))

    (func $call_once (local $function i32)
      (local.set $function (i32.load (i32.const 0x10008)))
      (if (i32.eq (local.get $function) (i32.const 1)) (then (call $wait)))
      (if (i32.eq (local.get $function) (i32.const 2))
        (then (call $answer_with (call $argument (i32.const 0)) (call $argument (i32.const 1))
          (call $argument (i32.const 2)) (call $argument (i32.const 3)))))
      (if (i32.eq (local.get $function) (i32.const 3))
        (then (call $set_status (call $argument (i32.const 0)) (call $argument (i32.const 1)) (call $argument (i32.const 2)))))
      (if (i32.eq (local.get $function) (i32.const 4)) (then (global.set $number (call $serving_since))))
      (if (i32.eq (local.get $function) (i32.const 5)) (then (global.set $number (call $generation))))
      (if (i32.eq (local.get $function) (i32.const 6))
        (then (call $set_alarm (call $argument (i32.const 0)) (call $argument (i32.const 1)) (i64.const 1)
          (call $argument (i32.const 2)) (call $argument (i32.const 3))))))

    (func $run (param $script i32) (param $bytes i32) (local $calls i32)
      (memory.copy (i32.const 0x10000) (local.get $script) (local.get $bytes))
      (loop $again
        (call $call_once)
        (local.set $calls (i32.add (local.get $calls) (i32.const 1)))
        (br_if $again (i32.ne (local.get $calls) (i32.load (i32.const 0x1000c))))))

    ;; A request without a script, such as a poll, ends in a trap.
    (func $run_request (param $at i32) (param $bytes i32) (result i32)
      (loop $search
        (if (i64.ne (i64.load (local.get $at)) (i64.load (i32.const 0x700)))
          (then
            (if (i32.eqz (local.get $bytes)) (then (unreachable)))
            (local.set $at (i32.add (local.get $at) (i32.const 1)))
            (local.set $bytes (i32.sub (local.get $bytes) (i32.const 1)))
            (br $search))))
      (call $run (local.get $at) (local.get $bytes))
      (i32.const 0x10020))

    (func (export "describe") (result i32)
      (call $run (i32.const 0x1000) (i32.const 0x1000))
      (if (i64.ne (global.get $number) (i64.const 0)) (then (unreachable)))
      (i32.const 0x300))
    ;; The zeros at 0x200 are a success.
    (func (export "init") (param i64 i64 i64 i64 i32 i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i32)
      (call $execute (i32.const 0x500) (i32.const 32) (i32.const 0) (i32.const 0) (i32.const 0x100))
      (call $execute (i32.const 0x600) (i32.const 24) (i32.const 0) (i32.const 0) (i32.const 0x100))
      (call $run (i32.const 0x2000) (i32.const 0x1000))
      (i32.const 0x200))
    (func (export "apply") (param i64 i64 i64 i64 i32 i32 i32 i32 i32 i32 i32 i32 i32 i32) (param $at i32) (param $bytes i32) (result i32)
      (call $execute (i32.const 0x600) (i32.const 24) (i32.const 0) (i32.const 0) (i32.const 0x100))
      (call $run_request (local.get $at) (local.get $bytes)))
    (func (export "query") (param i64 i64 i64 i64 i32 i32 i32 i32 i32 i32 i32 i32 i32 i32) (param $at i32) (param $bytes i32) (result i32)
      (call $run_request (local.get $at) (local.get $bytes))))
  (core instance $main (instantiate $main
    (with "heap" (instance $heap))
    (with "host" (instance
      (export "execute" (func $execute)) (export "set-alarm" (func $set_alarm)) (export "wait" (func $wait))
      (export "answer-with" (func $answer_with)) (export "set-status" (func $set_status))
      (export "serving-since" (func $serving_since)) (export "generation" (func $generation))))))

  (type $kind (enum "anonymous" "certificate" "token"))
  (type $caller (record (field "principal" string) (field "kind" $kind) (field "roles" (list string))
    (field "claims" (list (tuple string string)))))
  (type $context (record (field "index" u64) (field "time-us" u64) (field "entropy" (tuple u64 u64))
    (field "caller" (option $caller))))
  (type $code (enum "invalid-argument" "not-found" "already-exists" "permission-denied" "failed-precondition" "out-of-range"
    "resource-exhausted" "unimplemented" "unauthenticated" "aborted" "internal"))
  (type $failure (record (field "code" $code) (field "message" string)))
  (type $description (record (field "name" string) (field "version" string) (field "schema" u32) (field "service" (list u8))))
  (func $describe (result $description) (canon lift (core func $main "describe") (memory $memory)))
  (func $init (param "ctx" $context) (param "from-schema" (option u32)) (result (result (error $failure)))
    (canon lift (core func $main "init") (memory $memory) (realloc $realloc)))
  (func $apply (param "ctx" $context) (param "method" string) (param "command" (list u8))
    (result (result (list u8) (error $failure))) (canon lift (core func $main "apply") (memory $memory) (realloc $realloc)))
  (func $query (param "ctx" $context) (param "method" string) (param "request" (list u8))
    (result (result (list u8) (error $failure))) (canon lift (core func $main "query") (memory $memory) (realloc $realloc)))
  (instance $machine
    (export "caller-kind" (type $kind)) (export "caller" (type $caller)) (export "context" (type $context))
    (export "failure-code" (type $code)) (export "failure" (type $failure)) (export "description" (type $description))
    (export "describe" (func $describe)) (export "init" (func $init))
    (export "apply" (func $apply)) (export "query" (func $query)))
  (export "telegraft:machine/machine@0.2.0" (instance $machine)))
