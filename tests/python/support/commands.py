"""Runs a command to its end. For a process that runs beside the test, use `processes.Child`."""

import subprocess
from collections.abc import Mapping
from pathlib import Path

from processes import BOUND_SECONDS


def run(
    *command: str | Path,
    status: int | None = 0,
    cwd: Path | None = None,
    env: Mapping[str, str | Path] | None = None,
    stdin: str | None = None,
    merge_stderr: bool = False,
    timeout_seconds: float = BOUND_SECONDS,
) -> subprocess.CompletedProcess[str]:
    """Fails with the output of the command unless it exits in time and with `status`. `None` accepts any status.

    `env` replaces the whole environment. With `merge_stderr`, `stdout` of the result has both streams in their order.
    """
    try:
        done = subprocess.run(
            command,
            cwd=cwd,
            env=env,
            input=stdin,
            stdin=subprocess.DEVNULL if stdin is None else None,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT if merge_stderr else subprocess.PIPE,
            text=True,
            errors="replace",
            timeout=timeout_seconds,
        )
    except subprocess.TimeoutExpired as timeout:
        # The exception has bytes, even in text mode.
        output = (timeout.stdout or b"") + (timeout.stderr or b"")
        raise AssertionError(f"{timeout}\n{output.decode(errors='replace')}") from None

    assert status is None or done.returncode == status, (
        f"{command}: status {done.returncode} instead of {status}\n{done.stdout}{done.stderr or ''}"
    )
    return done
