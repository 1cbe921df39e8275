"""Says what to change after the usual mistakes with TLS and access tokens."""

from __future__ import annotations

import ssl

USE_HTTPS = "if the server uses TLS, use an https:// endpoint"
# With TLS 1.3, a server rejects a client certificate after the client has completed its
# handshake.
SEE_SERVER_LOG = (
    'if the server uses mutual TLS, search its log for "client certificate rejected"'
)

# Results of OpenSSL's check of a certificate, from x509_vfy.h.
_NOT_YET_VALID = 9
_EXPIRED = 10
# The issuer is missing or not trusted, or only has the name of a trusted one.
_UNKNOWN_AUTHORITY = (2, 7, 18, 19, 20, 21)
# OpenSSL's reasons for a response that is not TLS. They depend on its version.
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
# Released servers only tell by these words that a call had no access token.
_ANONYMOUS = "clients without a token are anonymous"


def for_handshake(error: ssl.SSLError) -> str | None:
    # The errors of truststore can lack both attributes.
    if getattr(error, "reason", None) in _NOT_TLS:
        return "if the server does not use TLS, use an http:// endpoint"
    code = getattr(error, "verify_code", None)
    if code == _NOT_YET_VALID:
        return "check the clocks of this host and the server"
    if code == _EXPIRED:
        return "run `ticketlock init --renew` on the server, or check this host's clock"
    if code in _UNKNOWN_AUTHORITY:
        return (
            "set ca (TICKETLOCK_CA) to the server's CA certificate, "
            "add that certificate to your TLS configuration, "
            "or run `ticketlock join` and load the resulting client.env"
        )
    return None


def with_token_remedy(reason: str, message: str) -> str:
    """Completes the server's message if the access token is refused or missing."""
    if reason == "UNAUTHENTICATED":
        return (
            f"{message}; check the access token, "
            "or get a new one with `ticketlock invite` and `ticketlock join`"
        )
    if reason == "PERMISSION_DENIED" and message.endswith(_ANONYMOUS):
        return (
            f"{message}; set TICKETLOCK_TOKEN_FILE to an access token file, "
            "or run `ticketlock join` and load the resulting client.env"
        )
    return message
