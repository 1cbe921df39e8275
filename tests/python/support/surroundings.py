"""Keeps the settings of the user who runs the tests away from clients and servers.

Importing `processes` removes them. So a program that gets its settings from a test, such as an agent, must not import it.
"""

import atexit
import os
import shutil
import tempfile

# These control the tests, and mean nothing to the product.
TEST_VARIABLES = {
    "TICKETLOCK_BIN",
    "TICKETLOCK_HOLD_SECONDS",
    "TICKETLOCK_ROWS",
    "TICKETLOCK_RUNS",
    "TICKETLOCK_SEED",
    "TICKETLOCK_TEST_SECONDS",
    "TICKETLOCK_TEST_SERVERS",
}


def remove_user_settings() -> None:
    for name in list(os.environ):
        if name.startswith("TICKETLOCK_") and name not in TEST_VARIABLES:
            del os.environ[name]
    # Without this variable, bash would set it to the user's login shell.
    os.environ["SHELL"] = "/bin/sh"

    # A server without `--store` must not use the user's own store.
    state = tempfile.mkdtemp(prefix="ticketlock-state-")
    atexit.register(shutil.rmtree, state, ignore_errors=True)
    os.environ["XDG_STATE_HOME"] = state
