"""Tests in which jobs fail, processes die, or the machine loses power."""
