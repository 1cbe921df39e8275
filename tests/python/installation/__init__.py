"""Tests of the files that `make release` builds. `make package` runs them."""
