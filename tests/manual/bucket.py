#!/usr/bin/env python3
"""A bucket in memory for docs/recipes/files.md: bucket.py PORT SECRET

It checks AWS Signature Version 4, in the query or in the header, but not when a signature expires.
"""

import hashlib
import hmac
import re
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, quote, urlencode

objects: dict[str, bytes] = {}


class Bucket(BaseHTTPRequestHandler):
    def is_signed(self) -> bool:
        path, _, text = self.path.partition("?")
        query = dict(parse_qsl(text))
        fields = {name.removeprefix("X-Amz-"): value for name, value in query.items()}
        fields |= dict(re.findall(r"(\w+)=([^, ]+)", self.headers.get("authorization", "")))
        if "Signature" not in fields:
            return False
        query.pop("X-Amz-Signature", None)
        headers = "".join(f"{name}:{self.headers[name]}\n" for name in fields["SignedHeaders"].split(";"))
        payload = self.headers.get("x-amz-content-sha256", "UNSIGNED-PAYLOAD")
        request = [self.command, path, urlencode(sorted(query.items()), quote_via=quote), headers, fields["SignedHeaders"], payload]
        scope = fields["Credential"].partition("/")[2]
        date = fields.get("Date") or self.headers["x-amz-date"]
        digest = hashlib.sha256("\n".join(request).encode()).hexdigest()
        signature = f"AWS4{sys.argv[2]}".encode()
        for part in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{date}\n{scope}\n{digest}"]:
            signature = hmac.digest(signature, part.encode(), "sha256")
        return signature.hex() == fields["Signature"]

    def answer(self) -> None:
        key = self.path.partition("?")[0]
        content = self.rfile.read(int(self.headers.get("content-length", 0)))
        status, body = 200, b""
        if not self.is_signed():
            status = 403
        elif self.command == "PUT":
            objects[key] = content
        elif self.command == "DELETE":
            objects.pop(key, None)
            status = 204
        else:
            status, body = (200, objects[key]) if key in objects else (404, b"")
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_DELETE = answer


if __name__ == "__main__":
    HTTPServer(("127.0.0.1", int(sys.argv[1])), Bucket).serve_forever()
