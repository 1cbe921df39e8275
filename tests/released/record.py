"""`record.py VERSION` builds a release, and writes its samples into the folder VERSION: see CONTRIBUTING.md."""

import hashlib
import sys
from pathlib import Path

import interface
import stored_locks
from versions import HERE, cargo_test_in_release, output_of, release

version = sys.argv[1]
program, samples = release(version), HERE / version
if (samples / "SHA256SUMS").exists():
    sys.exit(f"{samples} is complete, and the samples of a release never change")
samples.mkdir(exist_ok=True)
stored_locks.write(program, samples)
if version == "0.1":
    output_of("gzip", samples / "locks.backup")
else:
    interface.save(
        interface.describe(program, program, program.parent), samples / "interface.txt"
    )
    for name, module in [("api", "proto"), ("refcount", "crates/content/proto")]:
        buf = Path(sys.executable).with_name("buf")
        output_of(
            buf,
            "build",
            module,
            "--exclude-source-info",
            "-o",
            samples / f"{name}.binpb",
            cwd=program.parent,
        )
    cargo_test_in_release(version, "record", SAMPLES=samples, TICKETLOCK_BIN=program)
sums = [
    f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n"
    for path in sorted(samples.iterdir())
]
(samples / "SHA256SUMS").write_text("".join(sums))
