"""Tests of what operators use: their commands, the dashboard and the alerts."""
