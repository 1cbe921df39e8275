"""Reads and checks the token file and the PEM files.

An error names a file only after it was opened, because users sometimes pass the secret
itself in place of its path.
"""

from __future__ import annotations

import contextlib
import os
import re
import ssl
from collections.abc import Iterator
from pathlib import Path

NOT_UTF8 = "not UTF-8; save the file as UTF-8"
# The dashes of a PEM marker in UTF-16.
_WIDE_DASHES = re.compile("-\0+-\0+-")
# The places where OpenSSL skips a byte order mark.
_SKIPPED_BOM = re.compile(r"(\A|-----END .*\n)\ufeff")
# A line that is meant as a marker, which a comment is not.
_INTENDED_MARKER = re.compile(r"""(^|\r)[\s\ufeff"']*-----(BEGIN|END) """)
_MARKER = re.compile(r"-----(BEGIN|END) [^-]+-----\s*")


def read_text(file: Path, setting: str, expected: str) -> str:
    with reading(setting, expected):
        text = file.read_text("utf-8-sig", errors="replace")
    if "\ufffd" in text or "\0" in text:
        raise ValueError(f"{setting}: {file}: {NOT_UTF8}")
    return text


def check_pem(file: str, setting: str) -> None:
    """Rejects a file of which OpenSSL would silently skip a certificate or key."""
    # A pipe can be read only once. Loading the file reports any other problem.
    if not os.path.isfile(file):
        return
    with reading(setting, "the path of a readable file"):
        # Comments can have any encoding.
        text = Path(file).read_bytes().decode(errors="replace")

    if not text.strip():
        raise ValueError(f"{setting}: {file}: the file is empty; copy it again")
    if _WIDE_DASHES.search(text):
        raise ValueError(f"{setting}: {file}: {NOT_UTF8}")

    lines = _SKIPPED_BOM.sub(r"\1", text).split("\n")
    for number, line in enumerate(lines, start=1):
        if _INTENDED_MARKER.search(line) and not _MARKER.fullmatch(line):
            raise ValueError(
                f"{setting}: {file}: line {number}: each BEGIN and END marker needs a "
                "line of its own; use LF or CRLF line ends, and remove any "
                "indentation, quotes or byte order mark"
            )

    markers = list(filter(_MARKER.fullmatch, lines))
    if markers and "BEGIN" in markers[-1]:
        raise ValueError(
            f"{setting}: {file}: truncated before an END line; copy the file again"
        )


@contextlib.contextmanager
def reading(setting: str, expected: str) -> Iterator[None]:
    """Replaces the errors of a block that loads a file with ones that omit its path."""
    try:
        yield
    except ssl.SSLError, ValueError:
        raise ValueError(f"{setting}: invalid content; expected {expected}") from None
    except OSError as error:
        error.filename = None
        raise OSError(
            error.errno, f"{setting}: {error.strerror}; expected {expected}"
        ) from None
