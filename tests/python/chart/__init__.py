"""Tests of the Helm chart. `make test-chart` and `make test-kubernetes` run them."""
