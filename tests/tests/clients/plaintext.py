"""Without TLS, a token goes only to this computer. A client connects at its first call, so nothing is sent here."""

import grpc
from telegraft_client import Client

REMOTE = ["127.0.0.1:1", "db.invalid:1"]

for token in ("secret", lambda: "secret"):
    try:
        Client(REMOTE, token=token)
    except ValueError as error:
        assert "db.invalid:1 without TLS" in str(error), error
    else:
        raise AssertionError("a token may be sent in plaintext")

Client(REMOTE)
Client(REMOTE, token="secret", allow_plaintext_token=True)
Client(REMOTE, token="secret", tls=grpc.ssl_channel_credentials())
Client(["127.0.0.2:1", "[::1]:1", "localhost:1", "shop.localhost:1"], token="secret")
