"""The oldest release from which an installation can be upgraded in place."""

from pathlib import Path

from support.commands import run
from support.paths import ROOT, TARGET

# Programs for this release have to keep working, and its servers run beside those of this tree.
BASELINE = "0.13"


def baseline_tree() -> Path:
    """Returns its source tree, with its program `ticketlock` at the top. The first call builds it from the history."""
    run(ROOT / "scripts/build-release.sh", BASELINE, timeout_seconds=2 * 3600)
    return TARGET / "releases" / BASELINE
