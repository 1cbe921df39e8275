"""Tests the minimal programs of the guide to stubs."""
