"""`record.py VERSION` builds a release, and writes its samples into the folder VERSION: see CONTRIBUTING.md."""

import hashlib
import sys
from pathlib import Path

import interface
import stored_extras
import stored_jobs
import stored_locks
import stored_partitions
import stored_sync_mark
from versions import BUF, HERE, PROTO_MODULES, cargo_test_in_release, output_of, release


def write_interface(program: Path, samples: Path) -> None:
    tree = program.parent
    lines = interface.describe(program, program, tree)
    interface.save(lines, samples / "interface.txt")
    for name, module in PROTO_MODULES.items():
        image = samples / f"{name}.binpb"
        output_of(BUF, "build", module, "--exclude-source-info", "-o", image, cwd=tree)


def write_checksums(samples: Path) -> None:
    lines = [
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n"
        for path in sorted(samples.iterdir())
    ]
    (samples / "SHA256SUMS").write_text("".join(lines))


def main(version: str) -> None:
    samples = HERE / version
    if (samples / "SHA256SUMS").exists():
        sys.exit(f"{samples} is complete, and the samples of a release never change")
    program = release(version)
    samples.mkdir(exist_ok=True)
    stored_locks.write(program, samples)
    if version == "0.1":
        output_of("gzip", samples / "locks.backup")
    elif version == "0.2":
        write_interface(program, samples)
        # The files and database locks of the libraries. Later releases write the same formats.
        cargo_test_in_release(
            version, "record", SAMPLES=samples, TICKETLOCK_BIN=program
        )
    else:
        # The interface of 0.3 contains that of 43d8861, with a corrected name for a generated Java class.
        if version != "43d8861":
            write_interface(program, samples)
        stored_extras.write(program, samples)
        stored_partitions.write(program, samples)
        if version not in ("43d8861", "0.3"):
            stored_jobs.write(program, samples)
            stored_sync_mark.write(program, samples)
    write_checksums(samples)


if __name__ == "__main__":
    main(sys.argv[1])
