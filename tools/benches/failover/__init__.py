"""Measures what clients see when the active server of a pair fails. Run it with `make bench-failover`.

It imports the test helpers, so PYTHONPATH needs both tools/benches and tests/python. Start reading in `__main__`.
"""
