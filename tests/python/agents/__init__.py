"""The programs through which tests control the clients."""
