"""A model of GitLab's runner 19.4: how it writes the script of a job, and how each executor starts and cancels that."""

import contextlib
import itertools
import os
import re
import shlex
import signal
import subprocess
import threading
from pathlib import Path
from typing import Any

from support.pauses import pause


def expand(variables: dict[str, Any]) -> dict[str, str]:
    """Pastes values into other variables, unless these have `expand: false`. Unknown variables are empty."""
    definitions = {
        name: it if isinstance(it, dict) else {"value": it}
        for name, it in variables.items()
    }
    values = {name: it["value"] for name, it in definitions.items()}

    def replace(reference: re.Match[str]) -> str:
        name = reference[1].strip("{}")
        return "$" if name == "$" else values.get(name, "")

    expanded = dict(values)
    for name, definition in definitions.items():
        if definition.get("expand", True):
            expanded[name] = re.sub(r"\$(\w+|\{.*?\}|[$*#@!?-])", replace, values[name])
    return expanded


def script_of(variables: dict[str, Any], lines: list[str], executor: Shell) -> str:
    exports = [
        f"export {name}={shlex.quote(it)}" for name, it in expand(variables).items()
    ]
    body = shlex.quote("\n".join(exports + lines))
    return f"""trap 'exit 1' TERM
if set -o | grep pipefail >/dev/null; then set -o pipefail; fi
set -o errexit
{executor.evaluation.format(body)}
exit 0
"""


class Shell:
    """The shell executor, which signals the process group of the job. The shell reads the script from its input."""

    evaluation = "(trap 'exit 1' TERM; eval {}) </dev/null"

    def __init__(self, shell: str = "bash") -> None:
        self.shell = shell

    def command(self, script: Path) -> list[str]:
        return [self.shell]

    def cancel(self, job: subprocess.Popen[bytes], script: Path) -> None:
        os.killpg(job.pid, signal.SIGTERM)


class OlderShell(Shell):
    """Older runners evaluate the script at the end of a pipe, where bash turns each failure into status 1."""

    evaluation = ": | eval {}"


class Su(Shell):
    """The shell executor as the runner's packages install it. `su` is alone in the group that gets the signal."""

    def command(self, script: Path) -> list[str]:
        return ["su", "-s", f"/bin/{self.shell}", "root", "-c", self.shell]


class Kubernetes(Shell):
    """Signals the children of each process whose command line names the script."""

    def command(self, script: Path) -> list[str]:
        return [self.shell, str(script)]

    def cancel(self, job: subprocess.Popen[bytes], script: Path) -> None:
        shells = [it for it in family(job.pid) if str(script) in read(it, "cmdline")]
        for pid in [child for shell in shells for child in children(shell)]:
            terminate(pid)


class Docker(Shell):
    """Signals one process after the other, the youngest first. All processes die with the first one."""

    def command(self, script: Path) -> list[str]:
        return [
            "unshare",
            "--pid",
            "--fork",
            "--mount-proc",
            "--kill-child",
            self.shell,
        ]

    def cancel(self, job: subprocess.Popen[bytes], script: Path) -> None:
        """Returns after the first signal."""
        _unshare, _first, *pids = family(job.pid)
        pids.sort(key=id_in_container, reverse=True)
        terminate(pids[0])
        threading.Thread(target=self.signal_the_rest, args=[pids], daemon=True).start()

        # `docker stop` begins after 10 s, and kills the container 10 s later.
        stop = threading.Timer(20, job.kill)
        stop.daemon = True
        stop.start()

    def signal_the_rest(self, pids: list[int]) -> None:
        for previous, pid in itertools.pairwise(pids):
            for _ in range(6):
                if read(previous, "stat"):
                    pause(1)
            terminate(pid)


def read(pid: int, name: str) -> str:
    """Returns an empty text if the process has ended."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text()
    except OSError:
        return ""


def children(pid: int) -> list[int]:
    return [int(it) for it in read(pid, f"task/{pid}/children").split()]


def family(pid: int) -> list[int]:
    """Returns a process, followed by its descendants."""
    return [pid] + [it for child in children(pid) for it in family(child)]


def id_in_container(pid: int) -> int:
    ids = re.search(r"(?m)^NSpid:.*\t(\d+)$", read(pid, "status"))
    return int(ids[1]) if ids else 0


def terminate(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
