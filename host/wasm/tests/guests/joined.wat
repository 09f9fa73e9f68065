;; A component whose calls reply with the number that `next` of another core instance returns. restored.rs fills in the
;; definition of that instance, $other.
(component
  {other}
  (core module $main
    (import "other" "next" (func $next (result i32)))
    (memory (export "memory") 2)
    (func (export "realloc") (param i32 i32 i32 i32) (result i32) (i32.const 0x1000))
    (func (export "call") (param i64 i64 i64 i64 i32 i32 i32 i32) (result i32)
      (i32.store (i32.const 0x300) (call $next))
      (i32.store (i32.const 0x204) (i32.const 0x300))
      (i32.store (i32.const 0x208) (i32.const 4))
      (i32.const 0x200)))
  (core instance $main (instantiate $main (with "other" (instance $other))))
  (alias core export $main "memory" (core memory $memory))
  (alias core export $main "realloc" (core func $realloc))
  (type $context (record (field "index" u64) (field "time-us" u64) (field "entropy" (tuple u64 u64))))
  (type $code (enum "invalid-argument" "not-found" "already-exists" "permission-denied" "failed-precondition"
    "out-of-range" "resource-exhausted" "unimplemented" "unauthenticated" "aborted" "internal"))
  (type $failure (record (field "code" $code) (field "message" string)))
  (func $call (param "ctx" $context) (param "method" string) (param "command" (list u8))
    (result (result (list u8) (error $failure)))
    (canon lift (core func $main "call") (memory $memory) (realloc $realloc)))
  (instance $machine
    (export "context" (type $context)) (export "failure-code" (type $code)) (export "failure" (type $failure))
    (export "describe" (func $call)) (export "init" (func $call))
    (export "apply" (func $call)) (export "query" (func $call)))
  (export "telegraft:machine/machine@0.1.0" (instance $machine)))
