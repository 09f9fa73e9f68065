;; A module whose calls do what a test says, in Wasm text. Words in braces are filled in by module.rs.
;;
;; 0x100: where the store answers; 0x200: where exports answer; 0x300: eight bytes of reply; 0x400: a failure's message;
;; 0x1000: the name and the version. The heap begins at 0x8000, and ends with the first two pages.
(module
  (import "telegraft:machine/store@0.1.0" "execute" (func $execute (param i32 i32 i32 i32 i32)))
  (import "telegraft:machine/store@0.1.0" "query" (func $query (param i32 i32 i32 i32 i32)))
  (import "telegraft:machine/store@0.1.0" "select" (func $select (param i32 i32 i32 i32 i32)))
  (import "telegraft:machine/log@0.1.0" "write" (func $log (param i32 i32 i32)))
  (memory (export "memory") {memory})
  (global $heap (mut i32) (i32.const 0x8000))
  (global $calls (mut i32) (i32.const 0))
  (data (i32.const 0x400) "no such thing")
  (data (i32.const 0x1000) "{name}")
  (data (i32.const 0x1100) "1.0.0")
  {fields}

  (func (export "cabi_realloc") (param $old i32) (param $old_size i32) (param $align i32) (param $size i32) (result i32)
    (local $new i32)
    (local.set $new (i32.and (i32.add (global.get $heap) (i32.const 15)) (i32.const -16)))
    (global.set $heap (i32.add (local.get $new) (local.get $size)))
    (if (i32.gt_u (global.get $heap) (i32.const 0x20000)) (then (unreachable)))
    (local.get $new))

  ;; After each answer is read, the heap is empty again.
  (func $forget (param i32) (global.set $heap (i32.const 0x8000)))
  (export "cabi_post_telegraft:machine/machine@0.1.0#apply" (func $forget))
  (export "cabi_post_telegraft:machine/machine@0.1.0#query" (func $forget))

  (func (export "telegraft:machine/machine@0.1.0#describe") (result i32)
    {describe}
    (i32.store (i32.const 0x200) (i32.const 0x1000))
    (i32.store (i32.const 0x204) (i32.const {name_len}))
    (i32.store (i32.const 0x208) (i32.const 0x1100))
    (i32.store (i32.const 0x20c) (i32.const 5))
    (i32.store (i32.const 0x210) (i32.load (i32.const 0x300)))
    (i32.const 0x200))

  (func $ok (param $ptr i32) (param $len i32) (result i32)
    (i32.store8 (i32.const 0x200) (i32.const 0))
    (i32.store (i32.const 0x204) (local.get $ptr))
    (i32.store (i32.const 0x208) (local.get $len))
    (i32.const 0x200))

  ;; not-found
  (func $failure (result i32)
    (i32.store8 (i32.const 0x200) (i32.const 1))
    (i32.store8 (i32.const 0x204) (i32.const 1))
    (i32.store (i32.const 0x208) (i32.const 0x400))
    (i32.store (i32.const 0x20c) (i32.const 13))
    (i32.const 0x200))

  (func (export "telegraft:machine/machine@0.1.0#init") (param i64 i64 i64 i64 i32 i32) (result i32)
    (call $ok (i32.const 0) (i32.const 0)))

  (func $call (param $index i64) (param $time i64) (param $high i64) (param $low i64)
      (param $method i32) (param $method_len i32) (param $payload i32) (param $len i32) (result i32)
    (global.set $calls (i32.add (global.get $calls) (i32.const 1)))
    {call}
    (call $ok (i32.const 0x300) (i32.const 4)))
  (export "telegraft:machine/machine@0.1.0#apply" (func $call))
  (export "telegraft:machine/machine@0.1.0#query" (func $call))
)
