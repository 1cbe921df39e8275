"""A pytest fixture that starts the Ticketlock server bundled in this wheel."""

import importlib.metadata
import subprocess
from collections.abc import Iterator

import pytest


@pytest.fixture
def ticketlock_server(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    """Start an empty in-memory Ticketlock server, set TICKETLOCK_ENDPOINT, and yield its URL.

    Clients read that variable when they are created, so create yours inside the test. A client
    created at import time does not use this server.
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
                    "the Ticketlock server failed to start; see its stderr output"
                )
            url = line.strip().replace("listening grpc=", "http://")
            monkeypatch.setenv("TICKETLOCK_ENDPOINT", url)
            yield url
        finally:
            server.kill()
