"""Starts programs with wrong clocks.

This loads libfaketime itself. The command `faketime` fails if a killed process with the same id has left its files in /dev/shm.
"""

from pathlib import Path


def _with_library(name: str, *variables: str) -> list[str]:
    libraries = list(Path("/usr/lib").glob(f"*/faketime/{name}.so.1"))
    assert libraries, "this test needs the package faketime"
    return ["env", f"LD_PRELOAD={libraries[0]}", *variables]


def with_wall_clock(time: str) -> list[str]:
    """Returns the start of a command line. `time` is an offset such as `+2d`, or a local time such as `@2020-01-01 00:00:00`."""
    variables = [f"FAKETIME={time}", "FAKETIME_DONT_FAKE_MONOTONIC=1"]
    return _with_library("libfaketime", *variables)


class Clock:
    """Shifts the clocks of a program that is started with `prefix`, also while it runs."""

    def __init__(self, folder: Path, seconds: int, *, wall_only: bool) -> None:
        self.file = folder / "offset"
        self.set_offset(seconds)
        self.prefix = _with_library(
            "libfaketimeMT",
            f"FAKETIME_TIMESTAMP_FILE={self.file}",
            "FAKETIME_NO_CACHE=1",
            f"FAKETIME_DONT_FAKE_MONOTONIC={wall_only:d}",
        )

    def set_offset(self, seconds: int) -> None:
        # The program must never read a partial value.
        new = self.file.with_suffix(".new")
        new.write_text(f"{seconds:+}\n")
        new.replace(self.file)
