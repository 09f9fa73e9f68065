"""An OpenID provider that lets any user in, and a browser that signs in with it, so that a release stores logins."""

import base64
import hashlib
import json
import threading
import urllib.parse
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any, ClassVar

from hosts import PATIENCE_S, ensure

# Python's library has no signatures, so the provider signs with plain RSA. Two well-known primes make a key that protects nothing.
PRIMES = (2**1279 - 1, 2**2203 - 1)
MODULUS = PRIMES[0] * PRIMES[1]
PUBLIC_EXPONENT = 65_537
PRIVATE_EXPONENT = pow(PUBLIC_EXPONENT, -1, (PRIMES[0] - 1) * (PRIMES[1] - 1))
# What precedes a SHA-256 in a signature (RFC 8017, 9.2).
SHA256_PREFIX = bytes.fromhex("3031300d060960864801650304020105000420")


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def bytes_of(number: int) -> bytes:
    return number.to_bytes((number.bit_length() + 7) // 8)


def signed_token(claims: dict[str, Any]) -> str:
    """A JWT with the algorithm RS256."""
    message = ".".join(base64url(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
    length = len(bytes_of(MODULUS))
    digest = b"\0" + SHA256_PREFIX + hashlib.sha256(message.encode()).digest()
    padded = b"\0\1" + digest.rjust(length - 2, b"\xff")
    signature = pow(int.from_bytes(padded), PRIVATE_EXPONENT, MODULUS)
    return f"{message}.{base64url(signature.to_bytes(length))}"


class Provider(BaseHTTPRequestHandler):
    """Answers the requests of hosts."""

    # The claims of each user who has consented, by the code that the browser takes to a host.
    consents: ClassVar[dict[str, dict[str, Any]]] = {}

    @classmethod
    def start(cls, ip: str, port: int) -> str:
        """Serves until the process ends. Returns the issuer."""
        threading.Thread(target=HTTPServer((ip, port), cls).serve_forever, daemon=True).start()
        return f"http://{ip}:{port}"

    @classmethod
    def consent(cls, url: str, user: str) -> str:
        """Lets a user in at the URL to which a host has sent the browser. Returns the path and the query of the callback."""
        issuer, query = url.split("/consent?")
        request = dict(urllib.parse.parse_qsl(query))
        code = f"code-{len(cls.consents)}"
        cls.consents[code] = {
            "iss": issuer,
            "aud": request["client_id"],
            "nonce": request["nonce"],
            "exp": 2**32 - 1,
            "sub": user,
            "name": user,
            "email": f"{user}@work.test",
            "email_verified": True,
        }
        callback = urllib.parse.urlsplit(request["redirect_uri"]).path
        return f"{callback}?{urllib.parse.urlencode({'state': request['state'], 'code': code})}"

    def do_GET(self) -> None:
        if self.path == "/keys":
            key = {"kty": "RSA", "n": base64url(bytes_of(MODULUS)), "e": base64url(bytes_of(PUBLIC_EXPONENT))}
            self.answer({"keys": [key]})
            return
        issuer = f"http://{self.headers['host']}"
        endpoints = {"authorization_endpoint": "consent", "token_endpoint": "token", "jwks_uri": "keys"}
        self.answer({"issuer": issuer} | {name: f"{issuer}/{path}" for name, path in endpoints.items()})

    def do_POST(self) -> None:
        form = dict(urllib.parse.parse_qsl(self.rfile.read(int(self.headers["content-length"])).decode()))
        self.answer({"id_token": signed_token(self.consents[form["code"]]), "access_token": "unused"})

    def answer(self, document: dict[str, Any]) -> None:
        body = json.dumps(document).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


class Browser:
    """A browser on a project's page, behind a proxy that ends TLS."""

    def __init__(self, address: str, domain: str) -> None:
        self.address = address
        self.domain = domain
        self.cookies: dict[str, str] = {}

    def cookie_header(self) -> str:
        return "; ".join(f"{name}={value}" for name, value in self.cookies.items())

    def send(self, method: str, path: str, body: str = "", headers: dict[str, str] | None = None) -> str:
        """Sends a request that must succeed, and takes the cookies of its response. Returns its body."""
        own_headers = {"host": self.domain, "origin": f"https://{self.domain}", "cookie": self.cookie_header()}
        connection = HTTPConnection(self.address, timeout=PATIENCE_S)
        try:
            connection.request(method, path, body.encode(), own_headers | (headers or {}))
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        ensure(response.status < 400, f"{method} {path}: {response.status} {text}")
        for line in response.headers.get_all("set-cookie", []):
            name, value = line.split(";")[0].split("=", 1)
            self.cookies.pop(name, None)
            if value:
                self.cookies[name] = value
        return text

    def session(self) -> Any:
        """The user and a token."""
        return json.loads(self.send("POST", "/_telegraft/session"))

    def sign_in(self, user: str) -> None:
        url = json.loads(self.send("POST", "/_telegraft/sign-in"))["url"]
        self.send("GET", Provider.consent(url, user))
        ensure(self.session()["user"], f"{user} has no login")
