"""Troubleshooting hints for errors caused by common TLS and access token mistakes."""

from __future__ import annotations

import ssl

USE_HTTPS = "if the server uses TLS, use an https:// endpoint"
# With TLS 1.3, a server rejects a client certificate after the client has completed its
# handshake.
SEE_SERVER_LOG = (
    'if the server uses mutual TLS, search its log for "client certificate rejected"'
)
_CHECK_INVITATION = (
    "if you use TICKETLOCK_INVITATION, check that it is current and lists this endpoint"
)

# OpenSSL's certificate verification error codes, from x509_vfy.h.
_NOT_YET_VALID = 9
_EXPIRED = 10
# The issuer is missing or untrusted, or merely has the same name as a trusted CA.
_UNKNOWN_CA = (2, 7, 18, 19, 20, 21)
# OpenSSL's error reasons for a non-TLS response, which vary by OpenSSL version.
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
# In published server versions, this text is the only sign that a call had no access
# token.
_ANONYMOUS = "clients without a token are anonymous"


def for_handshake(error: ssl.SSLError) -> str | None:
    # Errors from the truststore package may lack both `reason` and `verify_code`.
    if getattr(error, "reason", None) in _NOT_TLS:
        return "if the server does not use TLS, use an http:// endpoint"
    code = getattr(error, "verify_code", None)
    if code == _NOT_YET_VALID:
        return "check the clocks of this host and the server"
    if code == _EXPIRED:
        return "run `ticketlock init --renew` on the server, or check this host's clock"
    if code in _UNKNOWN_CA:
        return (
            "set ca (TICKETLOCK_CA) to the server's CA certificate, "
            "add that certificate to your TLS configuration, "
            "or run `ticketlock join` and load the resulting client.env; "
            + _CHECK_INVITATION
        )
    return None


def with_token_remedy(reason: str, message: str) -> str:
    """Appends a hint to the server's message if the access token is rejected or
    missing.
    """
    # The server's message about a JWT already says what to check.
    if reason == "UNAUTHENTICATED" and not message.startswith("the JWT"):
        return (
            f"{message}; check the access token, "
            "or get a new one with `ticketlock invite` and `ticketlock join`"
        )
    if reason == "PERMISSION_DENIED" and message.endswith(_ANONYMOUS):
        return (
            f"{message}; set TICKETLOCK_TOKEN_FILE to an access token file, "
            "or run `ticketlock join` and load the resulting client.env; "
            + _CHECK_INVITATION
        )
    return message
