"""Reads a client's endpoints and credentials from its arguments and the environment.

Errors about credentials name the setting, but never a secret.
"""

from __future__ import annotations

import contextlib
import ipaddress
import logging
import os
import re
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

import certifi

from ticketlock import _fallback, _files, _headers, _invitation
from ticketlock._names import Names
from ticketlock._reloads import Reload

File = str | Path | None
Token = str | bytes | None
TokenFunction = Callable[[], str | bytes | Awaitable[str | bytes]]
# How long the event loop waits for the token file before it uses the previous token.
_TOKEN_WAIT_SECONDS = 0.05
# The same for the TLS files. Only a connection attempt waits for them, and parsing the
# system's CAs can take longer than the event loop could wait.
_TLS_WAIT_SECONDS = 0.5
_CA = "ca (TICKETLOCK_CA)"
_CERT = "cert and cert_key (TICKETLOCK_CERT, TICKETLOCK_CERT_KEY)"


class Settings:
    """The endpoints, credentials and caches that a client's connections share."""

    def __init__(
        self,
        urls: str | Sequence[str] | None,
        token: Token,
        token_file: File,
        ca: File,
        cert: File,
        cert_key: File,
        token_function: TokenFunction | None,
        ssl_context: ssl.SSLContext | None,
        headers: Mapping[str, str] | None,
    ) -> None:
        for name, file in (
            ("token_file", token_file),
            ("ca", ca),
            ("cert", cert),
            ("cert_key", cert_key),
        ):
            if file and not isinstance(file, str | bytes | os.PathLike):
                raise TypeError(
                    f"{name}: expected a file path, got {type(file).__name__}"
                )
        if token and not isinstance(token, str | bytes):
            raise TypeError(f"token: expected a string, got {type(token).__name__}")
        if token_function is not None:
            _check_token_function(token_function, has_token=bool(token or token_file))
        if ssl_context is not None:
            _check_ssl_context(ssl_context, has_files=bool(ca or cert or cert_key))
        self.token_function = token_function
        # The latest valid result of `token_function`, shared by all sessions.
        self.token_of_function: str | None = None
        self._ssl_context = ssl_context
        self._headers = _headers.checked(headers)
        may_inherit_token = token not in ("", b"") and not token_function
        if isinstance(token, bytes):
            token = token.decode(errors="replace")
        if not token and not token_file and not token_function:
            token = _variable("TICKETLOCK_TOKEN")
        self._token = clean_token(token or "", "token (TICKETLOCK_TOKEN)")
        self._token_file: Path | None = None
        if token_file and not self._token:
            self._token_file = Path(token_file).absolute()
            self._token = _read_token(self._token_file)
        self.token_reload = Reload(self.reread_token_file, _TOKEN_WAIT_SECONDS)
        listed = _split(urls or "") or _split(_variable("TICKETLOCK_ENDPOINT"))
        invitation = _invitation.from_environment(listed)
        if not listed:
            listed = invitation.endpoints if invitation else [_fallback.endpoint()]
        self.endpoints = list(dict.fromkeys(map(self.parse, listed)))
        # For each endpoint, whether the next connection tries the proxy first.
        self.prefers_proxy: dict[SplitResult, bool] = {}
        self.names = Names()
        # The store ID from the latest `Welcome`, keyed by each partition's endpoints.
        self.store_ids: dict[tuple[SplitResult, ...], bytes] = {}
        inherited = _variable("TICKETLOCK_TOKEN_FILE")
        if inherited and may_inherit_token and not self._token:
            self._inherit_token_file(inherited)
        if "authorization" in self._headers and self._has_token():
            raise ValueError(
                "headers: 'authorization' cannot be combined with an access token; "
                "either remove the header, or remove the token from both the options "
                "and the environment"
            )
        if invitation and may_inherit_token and "authorization" not in self._headers:
            self._token = self._token or invitation.token
        self._invited_cas = invitation.authorities if invitation else b""
        # Use absolute paths, because the application may change its working directory
        # before the files are reloaded.
        self._ca = _absolute(ca or _variable("TICKETLOCK_CA"))
        self._cert = _absolute(cert or _variable("TICKETLOCK_CERT"))
        self._cert_key = _absolute(cert_key or _variable("TICKETLOCK_CERT_KEY"))
        self._tls: ssl.SSLContext | None = None
        # The `_version` of each file when `_tls` was created, to detect changes.
        self._tls_versions: list[object] = []
        self._tls_reload = Reload(self._reread_tls, _TLS_WAIT_SECONDS)
        if any(endpoint.scheme == "https" for endpoint in self.endpoints):
            self.tls()

    def headers(self) -> dict[str, str]:
        """Returns the headers for a call, with the last token that was loaded."""
        if token := self.token_of_function or self._token:
            return self._headers | {"authorization": f"Bearer {token}"}
        return self._headers

    def has_token_file(self) -> bool:
        return self._token_file is not None

    def reread_token_file(self) -> None:
        """Keeps the previous token if the file is unreadable or invalid, as during
        rotation. Blocks for as long as the file does.
        """
        if self._token_file:
            with contextlib.suppress(OSError, ValueError):
                self._token = _read_token(self._token_file)

    def parse(self, url: str) -> SplitResult:
        try:
            endpoint = urlsplit(url if "://" in url else f"http://{url}")
            is_valid = (
                endpoint.scheme in ("http", "https")
                and endpoint.hostname
                and endpoint.port
            )
        except ValueError:
            is_valid = False
        if not is_valid:
            raise ValueError(
                f"endpoint {url!r}: expected http://HOST:PORT or https://HOST:PORT"
            )
        if self._has_token() and not _protects_token(endpoint):
            raise ValueError(
                f"endpoint {url!r}: the access token would be sent unencrypted; "
                "use https"
            )
        return endpoint

    def parse_referral(self, url: str, source: SplitResult) -> SplitResult:
        """Like `parse`, but for the active server's address from the standby `source`.

        Custom headers can contain secrets, so they must not be downgraded to plaintext.
        """
        endpoint = self.parse(url)
        if self._headers and source.scheme == "https" and not _protects_token(endpoint):
            raise ValueError(
                f"endpoint {url!r}: the headers would be sent unencrypted; use https"
            )
        return endpoint

    def tls(self) -> ssl.SSLContext:
        """Returns the TLS context for a new connection, reloading changed files.

        If the reload is slow or fails, as during rotation, returns the previous context.
        """
        if self._ssl_context:
            return self._ssl_context
        if self._tls:
            self._tls_reload.run()
        else:
            versions = self._read_tls_versions()
            self._tls = self._read_tls()
            self._tls_versions = versions
        return self._tls

    def _has_token(self) -> bool:
        return bool(self._token or self.token_function)

    def _reread_tls(self) -> None:
        versions = self._read_tls_versions()
        if versions == self._tls_versions:
            return
        try:
            self._tls = self._read_tls()
            self._tls_versions = versions
        except (OSError, ValueError) as error:
            logging.getLogger("ticketlock").warning(
                "failed to reload the TLS certificates; keeping the current ones: %s",
                error,
            )

    def _read_tls_versions(self) -> list[object]:
        ca = self._ca or ssl.get_default_verify_paths().cafile
        return [_version(ca), _version(self._cert), _version(self._cert_key)]

    def _read_tls(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        self._load_cas(context)

        if self._cert_key and not self._cert:
            raise ValueError(f"{_CERT}: there is a key but no certificate; set both")
        if self._cert:
            _files.check_pem(self._cert, _CERT)
            _files.check_pem(self._cert_key, _CERT)
            with _files.reading(
                _CERT, "a PEM certificate and its unencrypted private key"
            ):
                context.load_cert_chain(self._cert, self._cert_key or None, password="")
        return context

    def _load_cas(self, context: ssl.SSLContext) -> None:
        if self._ca:
            _files.check_pem(self._ca, _CA)
        elif self._invited_cas:
            with _files.reading(_invitation.VARIABLE, "valid CA certificates"):
                context.load_verify_locations(cadata=self._invited_cas)
            return
        else:
            context.load_default_certs()
        with _files.reading(_CA, "a PEM file with certificates"):
            # Fall back to certifi, because minimal container images and Python on macOS
            # have no system CAs.
            context.load_verify_locations(self._ca or certifi.where())

    def _inherit_token_file(self, file: str) -> None:
        if not all(map(_protects_token, self.endpoints)):
            raise ValueError(
                "TICKETLOCK_TOKEN_FILE: the access token would be sent unencrypted; "
                "use https, or unset the variable"
            )
        self._token_file = Path(file).absolute()
        self._token = _read_token(self._token_file)


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _check_token_function(function: object, *, has_token: bool) -> None:
    if not callable(function):
        raise TypeError(
            "token_function: expected a function that takes no arguments, "
            f"got {type(function).__name__}"
        )
    if has_token:
        raise ValueError(
            "token_function cannot be combined with token or token_file; "
            "remove one of them"
        )


def _check_ssl_context(context: object, *, has_files: bool) -> None:
    # Avoid `isinstance`: truststore replaces `ssl.SSLContext`, so a valid context can
    # have a different class.
    if not hasattr(context, "wrap_bio"):
        raise TypeError(
            f"ssl_context: expected an ssl.SSLContext, got {type(context).__name__}"
        )
    if has_files:
        raise ValueError(
            "ssl_context cannot be combined with ca, cert or cert_key; "
            "remove one of them"
        )
    if not getattr(context, "check_hostname", True):
        logging.getLogger("ticketlock").warning(
            "ssl_context: hostname verification is disabled, so the server can be "
            "impersonated; create the context with ssl.create_default_context()"
        )


def _protects_token(endpoint: SplitResult) -> bool:
    return endpoint.scheme == "https" or is_loopback(str(endpoint.hostname))


def _variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def _split(urls: str | Sequence[str]) -> list[str]:
    listed = None
    if isinstance(urls, str):
        listed = urls.split(",")
    elif isinstance(urls, Iterable):
        listed = list(urls)
    if listed is None or not all(isinstance(url, str) for url in listed):
        raise TypeError(
            'endpoints: expected a string such as "http://HOST:PORT", or a list of them'
        )
    return [url.strip() for url in listed if url.strip()]


def _absolute(file: File) -> str:
    return os.path.abspath(os.fsdecode(file)) if file else ""


def _version(file: str | None) -> object:
    try:
        status = os.stat(file or "")
    except OSError, ValueError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_ctime_ns, status.st_size


def _read_token(file: Path) -> str:
    setting = "token_file (TICKETLOCK_TOKEN_FILE)"
    text = _files.read_text(file, setting, "the path of an access token file")
    token = clean_token(text, setting)
    if not token:
        raise ValueError(
            f"{setting}: the file is empty; "
            "use the client.token that `ticketlock join` writes"
        )
    return token


def clean_token(text: str, setting: str) -> str:
    """Strips whitespace, quotes, a byte order mark and a `Bearer` prefix."""
    token = re.sub(r"""(?i)^[\ufeff\s"']*(bearer\s[\s"']*)?|[\s"']+$""", "", text)
    if not (token.isascii() and token.isprintable()):
        raise ValueError(
            f"{setting}: the access token contains line breaks or invalid characters; "
            "use the token that `ticketlock join` saves"
        )
    return token
