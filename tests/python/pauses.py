"""The only place where a test lets time pass."""

import time


def pause(seconds: float) -> None:
    """For the length of an outage, and between two attempts. Never assume that something has happened afterwards."""
    time.sleep(seconds)
