"""Tests of `ticketlock init`, `invite` and `join` with other users and other programs."""
