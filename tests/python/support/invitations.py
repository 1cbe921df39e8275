"""Builds and reads invitations, independently of the product's code."""

import base64
import hashlib
import json
import ssl
from pathlib import Path


def invitation_line(
    endpoints: list[str], ca_files: list[Path], token: str, expires: int | None
) -> str:
    """Returns a line like that of `ticketlock invite`, which would reject some of these contents."""
    authorities = [ssl.PEM_cert_to_DER_cert(file.read_text()) for file in ca_files]
    fields = {
        "endpoints": endpoints,
        "authorities": [base64.b64encode(der).decode() for der in authorities],
        "token": token,
        "identity": "ann",
        "rights": [],
        "expires": expires,
        "field_of_a_later_release": {"token": 1},
    }
    content = base64.urlsafe_b64encode(json.dumps(fields).encode()).rstrip(b"=")
    return f"tli1_{content.decode()}.{hashlib.sha256(content).hexdigest()[:8]}"


def token_of(line: str) -> str:
    content, _ = line.removeprefix("tli1_").split(".")
    return json.loads(base64.urlsafe_b64decode(content + "=="))["token"]
