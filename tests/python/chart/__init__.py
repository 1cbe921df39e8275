"""Tests of the Helm chart, which `make test-chart` and `make test-kubernetes` run, and of its image."""
