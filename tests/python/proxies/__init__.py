"""Tests of all clients behind nginx and HAProxy."""
