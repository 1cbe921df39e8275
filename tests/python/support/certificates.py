"""Creates certificates with the command `openssl`."""

from collections.abc import Sequence
from pathlib import Path

from support.commands import run


def create_certificate(
    certificate: Path,
    key: Path,
    hosts: str = "IP:127.0.0.1",
    *,
    days: int = 30,
    is_authority: bool = False,
    issuer: Path | None = None,
    key_type: str = "ec",
    prefix: Sequence[str] = (),
) -> None:
    """Writes both files. The common name is the name of the certificate's file, without its ending.

    `hosts` has the form of `subjectAltName`, and can be empty. The certificate is self-signed, unless `issuer` is that of an
    authority, whose key has the ending `.key`. `prefix` starts the command line, for example to set the clock.
    """
    options: list[str | Path] = ["-x509", "-nodes", "-newkey", key_type]
    if key_type == "ec":
        options += ["-pkeyopt", "ec_paramgen_curve:prime256v1"]
    options += ["-days", str(days), "-subj", f"/CN={certificate.stem}"]
    if hosts:
        options += ["-addext", f"subjectAltName={hosts}"]
    if not is_authority:
        options += ["-addext", "basicConstraints=critical,CA:FALSE"]
    if issuer:
        options += ["-CA", issuer, "-CAkey", issuer.with_suffix(".key")]

    run(*prefix, "openssl", "req", *options, "-out", certificate, "-keyout", key)
