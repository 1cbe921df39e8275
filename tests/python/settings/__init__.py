"""Tests of how the command and the clients read options, variables and files."""
