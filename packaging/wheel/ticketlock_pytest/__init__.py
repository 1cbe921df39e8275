"""A pytest fixture that starts the server of this wheel."""

import importlib.metadata
import subprocess
from collections.abc import Iterator

import pytest


@pytest.fixture
def ticketlock_server(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    """The URL of a Ticketlock server without locks, which is also in TICKETLOCK_ENDPOINT.

    A client reads that variable when it is created, so create it in the test: one from import
    time ignores this server.
    """
    # A virtual environment that is not activated is missing in PATH.
    (program,) = (
        file.locate()
        for file in importlib.metadata.files("ticketlock-cli") or []
        if file.name == "ticketlock"
    )
    options = [
        "--listen=127.0.0.1:0",
        "--http=off",
        "--store=memory:",
        "--log=error",
        "--admin-socket=socket",
    ]
    folder = tmp_path_factory.mktemp("ticketlock")
    with subprocess.Popen(
        [program, "serve", *options],
        cwd=folder,
        env={},
        stdout=subprocess.PIPE,
        text=True,
    ) as server:
        try:
            line = server.stdout.readline() if server.stdout else ""
            if not line:
                raise RuntimeError(
                    "the Ticketlock server did not start: see its standard error"
                )
            url = line.strip().replace("listening grpc=", "http://")
            monkeypatch.setenv("TICKETLOCK_ENDPOINT", url)
            yield url
        finally:
            server.kill()
