#!/usr/bin/env python3
"""Two providers of language models for docs/recipes/assistant.md: llm.py PORT

    POST /v1/messages          streams an answer in the format of Anthropic's Messages API
    POST /v1/chat/completions  streams one in the format of OpenAI's Chat Completions API

The answer repeats the question. A question with one of these words meets trouble after the first words of its answer:

    pause     nothing more comes until a request of GET /continue
    overload  an error event ends the stream, whose status was 200, the first time only
    cut       the stream ends properly, but without its last events
    drop      the connection breaks, in the first attempt only

These words have other effects:

    busy      the first attempt gets the status of an overload
    long      the answer ends at the limit of tokens
    linger    the connection stays open after the last event
"""

import contextlib
import json
import sys
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

KEY = "key-for-trials"
# So few that chunks end within events and within characters.
CHUNK_BYTES = 23

may_continue = threading.Event()
seen_keys: set[str] = set()
overloaded_paths: set[str] = set()


def named_event(name: str, **fields: object) -> str:
    return f"event: {name}\ndata: {json.dumps({'type': name, **fields}, ensure_ascii=False)}\n\n"


def anthropic_events(pieces: list[str], is_truncated: bool) -> Iterator[str]:
    usage = {"input_tokens": 9, "output_tokens": 1}
    yield named_event("message_start", message={"id": "msg_1", "type": "message", "role": "assistant", "content": [], "usage": usage})
    yield named_event("content_block_start", index=0, content_block={"type": "text", "text": ""})
    yield named_event("ping")
    for piece in pieces:
        yield named_event("content_block_delta", index=0, delta={"type": "text_delta", "text": piece})
    yield named_event("content_block_stop", index=0)
    stop_reason = "max_tokens" if is_truncated else "end_turn"
    yield named_event("message_delta", delta={"stop_reason": stop_reason, "stop_sequence": None}, usage={"output_tokens": 7})
    yield named_event("message_stop")


def unnamed_event(**fields: object) -> str:
    return f"data: {json.dumps(fields, ensure_ascii=False)}\r\n\r\n"


def completion_chunk(delta: dict[str, str], finish_reason: str | None = None) -> str:
    choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
    return unnamed_event(id="chatcmpl-1", object="chat.completion.chunk", choices=[choice])


def openai_events(pieces: list[str], is_truncated: bool) -> Iterator[str]:
    # Gateways add comments and empty events, and some end their lines with CRLF.
    yield ": keep-alive\r\n\r\n"
    yield "data:\r\n\r\n"
    yield completion_chunk({"role": "assistant", "content": ""})
    for piece in pieces:
        yield completion_chunk({"content": piece})
    yield completion_chunk({}, "length" if is_truncated else "stop")
    yield unnamed_event(id="chatcmpl-1", object="chat.completion.chunk", choices=[], usage={"total_tokens": 16})
    yield "data: [DONE]\r\n\r\n"


class Provider(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond_without_body(self, status: int) -> None:
        self.send_response(status)
        self.send_header("content-length", "0")
        self.end_headers()

    def send_in_chunks(self, text: str) -> None:
        content = text.encode()
        for start in range(0, len(content), CHUNK_BYTES):
            chunk = content[start : start + CHUNK_BYTES]
            self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
            time.sleep(0.01)

    def handle(self) -> None:
        # A host closes the connection of a canceled call.
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        may_continue.set()
        self.respond_without_body(200)

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        question = request["messages"][-1]["content"]
        pieces = ["Olá! ", "You ", "asked: ", question]
        if self.path == "/v1/messages":
            is_valid = self.headers["x-api-key"] == KEY and "anthropic-version" in self.headers and "max_tokens" in request
            events = anthropic_events(pieces, "long" in question)
            overload_status = 529
            error = named_event("error", error={"type": "overloaded_error", "message": "Overloaded"})
        else:
            is_valid = self.headers["authorization"] == f"Bearer {KEY}"
            events = openai_events(pieces, "long" in question)
            overload_status = 503
            error = unnamed_event(error={"type": "server_error", "message": "Overloaded"})
        if not is_valid or not request.get("stream") or "model" not in request:
            self.respond_without_body(400)
            return

        is_repeated = self.headers["idempotency-key"] in seen_keys
        seen_keys.add(self.headers["idempotency-key"])
        if "busy" in question and not is_repeated:
            self.respond_without_body(overload_status)
            return

        self.send_response(200)
        self.send_header("content-type", "text/event-stream; charset=utf-8")
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        for event in events:
            self.send_in_chunks(event)
            if '"You "' not in event:
                continue
            if "pause" in question:
                may_continue.wait()
            if "drop" in question and not is_repeated:
                self.close_connection = True
                return
            if "overload" in question and self.path not in overloaded_paths:
                overloaded_paths.add(self.path)
                self.send_in_chunks(error)
                break
            if "cut" in question:
                break
        if "linger" in question:
            # This returns when the host closes the connection.
            self.rfile.read()
            self.close_connection = True
            return
        self.wfile.write(b"0\r\n\r\n")


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Provider).serve_forever()
