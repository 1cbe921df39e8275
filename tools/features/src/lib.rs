//! This package has no code. Its manifest gives the server's dependencies the features that they have in the tests, so
//! that cargo compiles them only once: see `design/one-build-for-run-and-test.md`.
