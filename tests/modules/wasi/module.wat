;; A module that uses WASI as a test says. The test fills in the instructions of the instantiation, and those of `apply`
;; and `query`. A call replies with the numbers that it has passed to $put, of eight bytes each.
;;
;; 0x100: where imports answer; 0x200: where exports answer; 0x400: texts; 0x1000: the reply; 0x8000: the heap;
;; from 0x20000 to 0x40000: zeros.
(module
  (import "wasi:cli/environment@0.2.0" "get-environment" (func $environment (param i32)))
  (import "wasi:cli/environment@0.2.0" "get-arguments" (func $arguments (param i32)))
  (import "wasi:cli/environment@0.2.0" "initial-cwd" (func $working_folder (param i32)))
  (import "wasi:cli/exit@0.2.0" "exit" (func $exit (param i32)))
  (import "wasi:cli/exit@0.2.0" "exit-with-code" (func $exit_with_code (param i32)))
  (import "wasi:cli/stdin@0.2.0" "get-stdin" (func $stdin (result i32)))
  (import "wasi:cli/stdout@0.2.0" "get-stdout" (func $stdout (result i32)))
  (import "wasi:cli/stderr@0.2.0" "get-stderr" (func $stderr (result i32)))
  (import "wasi:cli/terminal-stdout@0.2.0" "get-terminal-stdout" (func $terminal (param i32)))
  (import "wasi:clocks/monotonic-clock@0.2.6" "now" (func $monotonic (result i64)))
  (import "wasi:clocks/monotonic-clock@0.2.6" "subscribe-instant" (func $timer_at (param i64) (result i32)))
  (import "wasi:clocks/monotonic-clock@0.2.6" "subscribe-duration" (func $timer (param i64) (result i32)))
  (import "wasi:clocks/wall-clock@0.2.6" "now" (func $wall_clock (param i32)))
  (import "wasi:filesystem/preopens@0.2.9" "get-directories" (func $folders (param i32)))
  (import "wasi:http/types@0.2.10" "[constructor]fields" (func $new_headers (result i32)))
  (import "wasi:http/types@0.2.10" "[static]fields.from-list" (func $headers_from (param i32 i32 i32)))
  (import "wasi:io/poll@0.2.3" "poll" (func $poll (param i32 i32 i32)))
  (import "wasi:io/poll@0.2.3" "[method]pollable.ready" (func $is_ready (param i32) (result i32)))
  (import "wasi:io/poll@0.2.3" "[method]pollable.block" (func $block (param i32)))
  (import "wasi:io/poll@0.2.3" "[resource-drop]pollable" (func $drop_pollable (param i32)))
  (import "wasi:io/streams@0.2.3" "[method]input-stream.blocking-read" (func $read (param i32 i64 i32)))
  (import "wasi:io/streams@0.2.3" "[method]input-stream.skip" (func $skip (param i32 i64 i32)))
  (import "wasi:io/streams@0.2.3" "[method]input-stream.subscribe" (func $subscribe (param i32) (result i32)))
  (import "wasi:io/streams@0.2.3" "[method]output-stream.check-write" (func $check_write (param i32 i32)))
  (import "wasi:io/streams@0.2.3" "[method]output-stream.write" (func $write (param i32 i32 i32 i32)))
  (import "wasi:io/streams@0.2.3" "[method]output-stream.write-zeroes" (func $write_zeroes (param i32 i64 i32)))
  (import "wasi:io/streams@0.2.3" "[method]output-stream.blocking-flush" (func $flush (param i32 i32)))
  (import "wasi:io/streams@0.2.3" "[method]output-stream.blocking-splice" (func $splice (param i32 i32 i64 i32)))
  (import "wasi:io/streams@0.2.3" "[resource-drop]output-stream" (func $drop_stream (param i32)))
  (import "wasi:random/random@0.2.12" "get-random-bytes" (func $random_bytes (param i64 i32)))
  (import "wasi:random/random@0.2.12" "get-random-u64" (func $random (result i64)))
  (import "wasi:random/insecure@0.2.12" "get-insecure-random-bytes" (func $insecure_bytes (param i64 i32)))
  (import "wasi:random/insecure@0.2.12" "get-insecure-random-u64" (func $insecure (result i64)))
  (import "wasi:random/insecure-seed@0.2.12" "insecure-seed" (func $seed (param i32)))
  (import "wasi:sockets/instance-network@0.2.1" "instance-network" (func $network (result i32)))
  (import "wasi:sockets/ip-name-lookup@0.2.1" "resolve-addresses" (func $resolve (param i32 i32 i32 i32)))
  (import "wasi:sockets/tcp-create-socket@0.2.1" "create-tcp-socket" (func $tcp_socket (param i32 i32)))
  (import "wasi:sockets/udp-create-socket@0.2.1" "create-udp-socket" (func $udp_socket (param i32 i32)))

  (memory (export "memory") 4)
  (global $reply_bytes (mut i32) (i32.const 0))
  ;; For a handle that the instantiation keeps.
  (global $kept (mut i32) (i32.const 0))
  (data (i32.const 0x400) "one\ntwo\n\ff\1b")
  (data (i32.const 0x500) "wasi1")

  ;; Each allocation replaces the previous one.
  (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) (i32.const 0x8000))

  (func $put (param $number i64)
    (i64.store offset=0x1000 (global.get $reply_bytes) (local.get $number))
    (global.set $reply_bytes (i32.add (global.get $reply_bytes) (i32.const 8))))
  (func $put_32 (param $number i32) (call $put (i64.extend_i32_u (local.get $number))))
  ;; Puts the byte at this offset of an import's answer.
  (func $put_answer (param $offset i32) (call $put (i64.load8_u offset=0x100 (local.get $offset))))

  ;; Prints a part of the texts.
  (func $print (param $stream i32) (param $offset i32) (param $count i32)
    (call $write (local.get $stream) (i32.add (i32.const 0x400) (local.get $offset)) (local.get $count) (i32.const 0x100))
    (call $flush (local.get $stream) (i32.const 0x100)))

  ;; Polls one pollable, which is in the list so many times.
  (func $poll_copies (param $pollable i32) (param $count i32)
    (local $index i32)
    (loop $fill
      (i32.store offset=0x20000 (i32.shl (local.get $index) (i32.const 2)) (local.get $pollable))
      (br_if $fill (i32.lt_u (local.tee $index (i32.add (local.get $index) (i32.const 1))) (local.get $count))))
    (call $poll (i32.const 0x20000) (local.get $count) (i32.const 0x100)))

  (func (export "_initialize") {start})

  (func (export "telegraft:machine/machine@0.1.0#describe") (result i32)
    (i32.store (i32.const 0x200) (i32.const 0x500))
    (i32.store (i32.const 0x204) (i32.const 4))
    (i32.store (i32.const 0x208) (i32.const 0x504))
    (i32.store (i32.const 0x20c) (i32.const 1))
    (i32.store (i32.const 0x210) (i32.const 1))
    (i32.const 0x200))

  (func (export "telegraft:machine/machine@0.1.0#init") (param i64 i64 i64 i64 i32 i32) (result i32) (i32.const 0x200))

  (func $call (param $index i64) (param $time i64) (param $high i64) (param $low i64)
      (param $method i32) (param $method_bytes i32) (param $payload i32) (param $payload_bytes i32) (result i32)
    (local $handle i32) (local $count i32) (local $deadline i64)
    {call}
    (i32.store (i32.const 0x204) (i32.const 0x1000))
    (i32.store (i32.const 0x208) (global.get $reply_bytes))
    (i32.const 0x200))
  (export "telegraft:machine/machine@0.1.0#apply" (func $call))
  (export "telegraft:machine/machine@0.1.0#query" (func $call)))
