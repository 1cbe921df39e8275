"""What the tests of all subjects share. It only needs the standard library and `processes.py`."""
