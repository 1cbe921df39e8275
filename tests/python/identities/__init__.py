"""Tests of workload identities: clients that authenticate with a JWT."""
