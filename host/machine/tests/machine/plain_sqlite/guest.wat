;; Runs the statements of its payload, continues after errors, and replies with all that the store has answered.
;; guest.rs describes the payload and the reply.
(module
  (import "telegraft:machine/store@0.1.0" "execute" (func $execute (param i32 i32 i32 i32 i32)))
  (import "telegraft:machine/store@0.1.0" "query" (func $query (param i32 i32 i32 i32 i32)))
  (import "telegraft:machine/store@0.1.0" "select" (func $select (param i32 i32 i32 i32 i32)))
  (memory (export "memory") 1)
  (global $heap (mut i32) (i32.const 0x400))

  ;; 0x100: where exports answer
  (data (i32.const 0x200) "statements")
  (data (i32.const 0x210) "1.0.0")

  (func $allocate (param $size i32) (result i32)
    (local $start i32) (local $missing_pages i32)
    (local.set $start (i32.and (i32.add (global.get $heap) (i32.const 7)) (i32.const -8)))
    (global.set $heap (i32.add (local.get $start) (local.get $size)))
    (local.set $missing_pages
      (i32.sub (i32.shr_u (i32.add (global.get $heap) (i32.const 0xffff)) (i32.const 16)) (memory.size)))
    (if (i32.gt_s (local.get $missing_pages) (i32.const 0))
      (then (drop (memory.grow (local.get $missing_pages)))))
    (local.get $start))

  ;; Texts are UTF-8 on both sides, so the host never resizes a block.
  (func (export "cabi_realloc") (param i32 i32 i32) (param $size i32) (result i32)
    (call $allocate (local.get $size)))

  ;; A reply includes the gaps between values, which must be the same in a reused instance as in a fresh one.
  (func $clear_heap (param i32)
    (memory.fill (i32.const 0x400) (i32.const 0) (i32.sub (global.get $heap) (i32.const 0x400)))
    (global.set $heap (i32.const 0x400)))
  (export "cabi_post_telegraft:machine/machine@0.1.0#apply" (func $clear_heap))
  (export "cabi_post_telegraft:machine/machine@0.1.0#query" (func $clear_heap))

  (func (export "telegraft:machine/machine@0.1.0#describe") (result i32)
    (i32.store (i32.const 0x100) (i32.const 0x200))
    (i32.store (i32.const 0x104) (i32.const 10))
    (i32.store (i32.const 0x108) (i32.const 0x210))
    (i32.store (i32.const 0x10c) (i32.const 5))
    (i32.store (i32.const 0x110) (i32.const 1))
    (i64.store (i32.const 0x114) (i64.const 0))
    (i32.const 0x100))

  (func (export "telegraft:machine/machine@0.1.0#init") (param i64 i64 i64 i64 i32 i32) (result i32)
    (i32.store (i32.const 0x100) (i32.const 0))
    (i32.const 0x100))

  ;; Turns the offset of each parameter's bytes into their address.
  (func $relocate (param $payload i32) (param $parameter i32) (param $count i32)
    (loop $next
      (if (local.get $count)
        (then
          (i32.store offset=8 (local.get $parameter)
            (i32.add (local.get $payload) (i32.load offset=8 (local.get $parameter))))
          (local.set $parameter (i32.add (local.get $parameter) (i32.const 16)))
          (local.set $count (i32.sub (local.get $count) (i32.const 1)))
          (br $next)))))

  (func $run_statement (param $payload i32) (param $record i32) (param $answer i32)
    (local $function i32) (local $sql i32) (local $length i32) (local $parameters i32) (local $count i32)
    (local.set $function (i32.load (local.get $record)))
    (local.set $sql (i32.add (local.get $payload) (i32.load offset=4 (local.get $record))))
    (local.set $length (i32.load offset=8 (local.get $record)))
    (local.set $parameters (i32.add (local.get $payload) (i32.load offset=12 (local.get $record))))
    (local.set $count (i32.load offset=16 (local.get $record)))
    (call $relocate (local.get $payload) (local.get $parameters) (local.get $count))
    (if (i32.eq (local.get $function) (i32.const 0))
      (then
        (call $execute
          (local.get $sql) (local.get $length) (local.get $parameters) (local.get $count) (local.get $answer))))
    (if (i32.eq (local.get $function) (i32.const 1))
      (then
        (call $query
          (local.get $sql) (local.get $length) (local.get $parameters) (local.get $count) (local.get $answer))))
    (if (i32.eq (local.get $function) (i32.const 2))
      (then
        (call $select
          (local.get $sql) (local.get $length) (local.get $parameters) (local.get $count) (local.get $answer)))))

  (func $call (param i64 i64 i64 i64 i32 i32) (param $payload i32) (param i32) (result i32)
    (local $count i32) (local $ending i32) (local $reply i32) (local $record i32) (local $answer i32)
    (local.set $count (i32.load (local.get $payload)))
    (local.set $ending (i32.load offset=4 (local.get $payload)))
    (local.set $reply (call $allocate (i32.add (i32.const 8) (i32.mul (local.get $count) (i32.const 24)))))
    (i32.store (local.get $reply) (local.get $reply))
    (local.set $record (i32.add (local.get $payload) (i32.const 8)))
    (local.set $answer (i32.add (local.get $reply) (i32.const 8)))
    (loop $next
      (if (local.get $count)
        (then
          (call $run_statement (local.get $payload) (local.get $record) (local.get $answer))
          (local.set $record (i32.add (local.get $record) (i32.const 20)))
          (local.set $answer (i32.add (local.get $answer) (i32.const 24)))
          (local.set $count (i32.sub (local.get $count) (i32.const 1)))
          (br $next))))

    (if (i32.eq (local.get $ending) (i32.const 2)) (then (unreachable)))
    ;; The ending is also the case of the result: 0 for a reply, 1 for a failure.
    (i32.store (i32.const 0x100) (local.get $ending))
    (if (local.get $ending)
      (then (memory.fill (i32.const 0x104) (i32.const 0) (i32.const 12)))
      (else
        (i32.store (i32.const 0x104) (local.get $reply))
        (i32.store (i32.const 0x108) (i32.sub (global.get $heap) (local.get $reply)))))
    (i32.const 0x100))
  (export "telegraft:machine/machine@0.1.0#apply" (func $call))
  (export "telegraft:machine/machine@0.1.0#query" (func $call))
)
