"""Reads the addresses and credentials of a client from its arguments and the environment.

Errors name the setting, but never its value or a path, because people also put the secret itself where its path belongs.
"""

from __future__ import annotations

import contextlib
import ipaddress
import logging
import os
import re
import ssl
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

import certifi

File = str | Path | None


class Settings:
    """Everything that is needed to connect."""

    def __init__(self, urls: str | Sequence[str] | None, token: str | None, token_file: File, ca: File, cert: File, cert_key: File) -> None:
        if not token and not token_file:
            token = _variable("TICKETLOCK_TOKEN")
        self._token = _clean_token(token or "", "token (TICKETLOCK_TOKEN)")
        self._token_file = Path(token_file).absolute() if token_file and not self._token else None
        self._read_token_file()
        listed = _split(urls or "") or _split(_variable("TICKETLOCK_ENDPOINT")) or ["http://127.0.0.1:8476"]
        self.endpoints = list(dict.fromkeys(map(self.parse, listed)))
        if not self._token and (inherited := _variable("TICKETLOCK_TOKEN_FILE")):
            self._inherit_token_file(inherited)
        self._is_cert_inherited = not cert and not cert_key
        self._ca = ca or _variable("TICKETLOCK_CA") or _variable("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH")
        self._cert, self._cert_key = cert or _variable("TICKETLOCK_CERT"), cert_key or _variable("TICKETLOCK_CERT_KEY")
        self._tls: ssl.SSLContext | None = None
        if any(endpoint.scheme == "https" for endpoint in self.endpoints):
            self.tls()

    def headers(self) -> dict[str, str]:
        """Returns the headers for a call. While the token file is being replaced, they contain the previous token."""
        with contextlib.suppress(OSError, ValueError):
            self._read_token_file()
        return {"authorization": f"Bearer {self._token}"} if self._token else {}

    def parse(self, url: str) -> SplitResult:
        endpoint = urlsplit(url if "://" in url else f"http://{url}")
        if endpoint.scheme not in ("http", "https") or not endpoint.hostname or not endpoint.port:
            raise ValueError(f"endpoint {url!r}: expected http://HOST:PORT or https://HOST:PORT")
        if self._token and not _protects_token(endpoint):
            raise ValueError(f"endpoint {url!r}: the token would be sent without encryption; use https")
        return endpoint

    def tls(self) -> ssl.SSLContext:
        if self._tls:
            return self._tls
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.set_alpn_protocols(["h2"])
        if not self._ca:
            context.load_default_certs()
        with _reading("ca (TICKETLOCK_CA)", "a PEM file with certificates"):
            # Small container images, and Python on macOS, have no authorities of the system.
            context.load_verify_locations(self._ca or certifi.where())
        if self._cert or self._cert_key:
            with (
                _inheriting() if self._is_cert_inherited else contextlib.nullcontext(),
                _reading("cert and cert_key (TICKETLOCK_CERT, TICKETLOCK_CERT_KEY)", "PEM files of a certificate and its unencrypted key"),
            ):
                context.load_cert_chain(self._cert, self._cert_key, password="")
        self._tls = context
        return context

    def _inherit_token_file(self, file: str) -> None:
        with _inheriting():
            if not all(map(_protects_token, self.endpoints)):
                raise ValueError("TICKETLOCK_TOKEN_FILE: the token would be sent without encryption; use https")
            self._token, self._token_file = _read_token(Path(file)), Path(file).absolute()

    def _read_token_file(self) -> None:
        if self._token_file:
            self._token = _read_token(self._token_file)


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _protects_token(endpoint: SplitResult) -> bool:
    return endpoint.scheme == "https" or is_loopback(str(endpoint.hostname))


def _variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def _split(urls: str | Sequence[str]) -> list[str]:
    return [url.strip() for url in (urls.split(",") if isinstance(urls, str) else urls) if url.strip()]


def _read_token(file: Path) -> str:
    setting = "token_file (TICKETLOCK_TOKEN_FILE)"
    with _reading(setting, "the path of a file with the token"):
        text = file.read_text("latin-1")
    if not (token := _clean_token(text, setting)):
        raise ValueError(f"{setting}: the file is empty; write the output of `ticketlock new-token` to it")
    return token


def _clean_token(text: str, setting: str) -> str:
    """Removes what editors and shells add. Tokens are ASCII, so UTF-16 only adds a byte order mark and zeros."""
    token = re.sub(r"""(?i)^[\ufeff\xef\xbb\xbf\xfe\xff\s"']*(bearer\s[\s"']*)?|[\s"']+$""", "", text.replace("\0", ""))
    if not (token.isascii() and token.isprintable()):
        raise ValueError(f"{setting}: the token has several lines or invalid characters; use the output of `ticketlock new-token`")
    return token


@contextlib.contextmanager
def _inheriting() -> Iterator[None]:
    """A program can inherit variables that are meant for the command. It must not fail if it cannot use them."""
    try:
        yield
    except (OSError, ValueError) as error:
        logging.getLogger("ticketlock").warning("a variable is ignored: %s", error)


@contextlib.contextmanager
def _reading(setting: str, expected: str) -> Iterator[None]:
    try:
        yield
    except (ssl.SSLError, ValueError):
        raise ValueError(f"{setting}: invalid content; expected {expected}") from None
    except OSError as error:
        error.filename = None
        raise OSError(error.errno, f"{setting}: {error.strerror}; expected {expected}") from None
