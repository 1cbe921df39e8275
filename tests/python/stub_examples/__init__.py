"""Tests the programs in examples/stubs."""
