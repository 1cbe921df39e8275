"""Competes for a lock in Redis or PostgreSQL. It uses the statements in crates/recipes/DATABASES.md, and no code of Ticketlock.

Usage: database_competitor.py CONFIG KEY. It reads the commands "try" and "release" from standard input. The responses are
"won TOKEN" or "lost", and "released" or "not held".
"""

import json
import re
import sys
import uuid
from pathlib import Path

import psycopg
import redis

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "crates/recipes/DATABASES.md").read_text(encoding="utf-8")
OWNER, TTL_MS = f"python-{uuid.uuid4()}", 10_000


def statement(database, name):
    """Returns the code block of crates/recipes/DATABASES.md whose first line contains this name."""
    section = PAGE.split(f"\n## {database}\n")[1].split("\n## ")[0]
    return re.search(rf"```\w+\n-- {name}\b.*?\n(.*?)```", section, re.DOTALL)[1]


class Redis:
    def __init__(self, addr, password, **_):
        host, port = addr.split(":")
        client = redis.Redis(host, int(port), password=password, decode_responses=True)
        self.acquire_script = client.register_script(statement("Redis", "acquire"))
        self.release_script = client.register_script(statement("Redis", "release"))

    def acquire(self, key):
        return self.acquire_script([f"dlock:{key}", "dlock:"], [OWNER, TTL_MS])

    def release(self, key, token):
        return self.release_script([f"dlock:{key}"], [token])


class Postgres:
    def __init__(self, addr, password, database, **_):
        url = f"postgresql://postgres:{password}@{addr}/{database}"
        self.cursor = psycopg.RawCursor(psycopg.connect(url, autocommit=True))

    def acquire(self, key):
        # Keys have the default prefix of the locker component.
        self.cursor.execute(statement("PostgreSQL", "acquire"), [f"dlock:{key}", OWNER, TTL_MS])
        return self.cursor.fetchone() or (False, None)

    def release(self, key, token):
        return self.cursor.execute(statement("PostgreSQL", "release"), [f"dlock:{key}", token]).fetchone()


config, key = json.loads(sys.argv[1]), sys.argv[2]
database = Redis(**config["redis"]) if "redis" in config else Postgres(**config["postgres"])
for command in sys.stdin:
    if command == "try\n":
        granted, token, *_ = database.acquire(key)
        print(f"won {token}" if granted else "lost", flush=True)
    else:
        print("released" if database.release(key, token) else "not held", flush=True)
