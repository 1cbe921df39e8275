"""Divides a database into two partitions, and checks that a later version gives each key to the same partition."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import databases
import grpc
from processes import BOUND_SECONDS
from stored_locks import HOUR, try_lock
from stubs import lock_pb2 as api
from support.pauses import wait_for
from versions import PRESENT, Server, output_of

DATABASES = {"postgres": databases.postgres, "etcd": databases.etcd}
PREFIX = "shop/orders/"
# The key that is held in each partition.
KEYS = {"default": "shop/cart", "orders": f"{PREFIX}1"}


@contextlib.contextmanager
def active_servers(program: Path, url: str) -> Iterator[dict[str, Server]]:
    """Runs a server for each partition, and returns them by the names of the partitions."""
    with contextlib.ExitStack() as stack:
        servers = {}
        for partition in KEYS:
            server = stack.enter_context(
                Server(program, f"{url}?partition={partition}")
            )
            wait_for("a take-over", lambda server=server: info(server).active)
            servers[partition] = server
        yield servers


def info(server: Server) -> api.GetServerInfoResponse:
    return server.locks.GetServerInfo(api.GetServerInfoRequest(), timeout=BOUND_SECONDS)


def lock(server: Server, key: str, owner: str) -> api.TryLockResponse:
    return try_lock(server, {"key": key, "owner": owner, "ttl": HOUR})


def move_prefix(program: Path, url: str, servers: dict[str, Server]) -> None:
    """Gives the prefix to the partition `orders`, and waits until its server accepts requests for it."""
    output_of(program, "move", PREFIX, "orders", "--store", url)

    def is_served() -> bool:
        try:
            lock(servers["orders"], f"{PREFIX}probe", "op")
        except grpc.RpcError:
            return False
        return True

    wait_for("the end of the move", is_served)


def write(program: Path, samples: Path) -> None:
    """Writes a dump of each database, a backup of each partition, and the tokens of the holders in them."""
    tokens = {}
    for name, database in DATABASES.items():
        with database() as url:
            with active_servers(program, url) as servers:
                move_prefix(program, url, servers)
                tokens[name] = {}
                for partition, server in servers.items():
                    granted = lock(server, KEYS[partition], "ann").granted
                    tokens[name][partition] = granted.fencing_token
                    # Backups have the same format for all databases.
                    if name == "postgres":
                        backup = samples / f"partition-{partition}.backup"
                        output_of(program, "backup", backup, env=server.environment)
            databases.save(url, samples / f"partitions-{name}.dump.gz")
    (samples / "partitions.json").write_text(json.dumps(tokens) + "\n")


def check_dump(name: str, samples: Path) -> None:
    tokens = json.loads((samples / "partitions.json").read_text())
    with (
        DATABASES[name](samples / f"partitions-{name}.dump.gz") as url,
        active_servers(PRESENT, url) as servers,
    ):
        check(servers, tokens[name])


def check_backups(samples: Path) -> None:
    tokens = json.loads((samples / "partitions.json").read_text())
    with databases.etcd() as url:
        for partition in KEYS:
            backup = samples / f"partition-{partition}.backup"
            output_of(PRESENT, "restore", backup, f"{url}?partition={partition}")
        with active_servers(PRESENT, url) as servers:
            for server in servers.values():
                server.end_pause()
            # The backups of this release lack the assignment, so `restore` tells the operator to repeat the moves.
            if samples.name == "43d8861":
                move_prefix(PRESENT, url, servers)
            check(servers, tokens["postgres"])


def check(servers: dict[str, Server], tokens: dict[str, int]) -> None:
    """Each partition has its lock, and refuses the key of the other one."""
    for partition, server in servers.items():
        key = KEYS[partition]
        token = tokens[partition]
        holder = lock(server, key, "bob").refused.obstacle.holder
        assert holder.owner == "ann" and holder.fencing_token == token, holder
        unlock = api.UnlockRequest(key=key, fencing_token=token)
        server.locks.Unlock(unlock, timeout=BOUND_SECONDS)
        assert lock(server, key, "bob").granted.fencing_token > token
    check_refusal(servers["default"], KEYS["orders"])
    check_refusal(servers["orders"], KEYS["default"])


def check_refusal(server: Server, foreign_key: str) -> None:
    try:
        response = lock(server, foreign_key, "cy")
    except grpc.RpcError as error:
        details = dict(error.trailing_metadata())["grpc-status-details-bin"]
        assert b"WRONG_PARTITION" in details, error
    else:
        raise AssertionError(f"two partitions serve {foreign_key}: {response}")
