#!/usr/bin/env python3
"""A payment provider for docs/recipes/payments.md: provider.py PORT

    POST /charges  {card, cents}  201 with {id} for the card "good", otherwise 402
    POST /refunds  {charge}       201, or 404
    GET  /                        the number of requests, and the money that has moved

It carries out the first request with each Idempotency-Key, and hangs up without a response. A repetition gets that response.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

keys: list[str] = []
bookings: list[int] = []
charges: dict[str, int] = {}
responses: dict[str, tuple[int, object]] = {}


def carry_out(path: str, request: dict[str, Any]) -> tuple[int, object]:
    if path == "/charges":
        if request["card"] != "good":
            return 402, {}
        charge = f"charge-{len(charges) + 1}"
        charges[charge] = request["cents"]
        bookings.append(request["cents"])
        return 201, {"id": charge}
    if path == "/refunds" and request["charge"] in charges:
        bookings.append(-charges[request["charge"]])
        return 201, {}
    return 404, {}


class Provider(BaseHTTPRequestHandler):
    def respond(self, status: int, content: object) -> None:
        body = f"{json.dumps(content)}\n".encode()
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        self.respond(200, {"requests": len(keys), "bookings": bookings})

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        key = self.headers["idempotency-key"]
        keys.append(key)
        if self.headers["authorization"] != "Bearer key-for-trials":
            self.respond(401, {})
        elif key in responses:
            self.respond(*responses[key])
        else:
            responses[key] = carry_out(self.path, request)


if __name__ == "__main__":
    HTTPServer(("127.0.0.1", int(sys.argv[1])), Provider).serve_forever()
