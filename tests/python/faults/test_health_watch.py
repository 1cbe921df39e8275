"""A client with gRPC's own health checking finds the active server, although a TCP load balancer first sends it to a standby."""

import asyncio
import json
import tempfile
import unittest
from pathlib import Path

import grpc
from processes import Server
from proxy import Proxy
from stubs import lock_pb2 as api
from stubs import service_pb2_grpc
from support.pauses import BOUND_SECONDS, wait_for
from support.postgres import empty_postgres

from faults.test_first_lease import is_active

HEALTH_CHECKING = {
    "loadBalancingConfig": [{"round_robin": {}}],
    "healthCheckConfig": {"serviceName": "ticketlock.v1.LockService"},
}
ACCESS = '[[rule]]\nidentity = "anonymous"\nallow = ["acquire", "inspect"]\n'


class Balancer(Proxy):
    """Forwards its first connection to one server, and all later ones to another."""

    def __init__(self, first, later):
        super().__init__(first)
        self.later = later

    async def switch(self):
        await self.wait_for_chunks(1)
        host, port = self.later.rsplit(":", 1)
        self._target = (host, int(port))


def try_lock(address, *options):
    with grpc.insecure_channel(address, options=options) as channel:
        locks = service_pb2_grpc.LockServiceStub(channel)
        request = api.TryLockRequest(key="k", owner="ann")
        return locks.TryLock(request, timeout=BOUND_SECONDS, wait_for_ready=True)


class HealthWatchTest(unittest.IsolatedAsyncioTestCase):
    async def test_a_client_leaves_a_standby(self):
        store = self.enterContext(empty_postgres())
        access = Path(self.enterContext(tempfile.TemporaryDirectory()), "access.toml")
        access.write_text(ACCESS)
        active = self.enterContext(Server("--access", access, store=store))
        wait_for("an active server", lambda: is_active(active))
        standby = self.enterContext(Server("--access", access, store=store))
        balancer = Balancer(standby.grpc, active.grpc)
        self.addAsyncCleanup(balancer.close)

        config = ("grpc.service_config", json.dumps(HEALTH_CHECKING))
        locking = asyncio.to_thread(try_lock, balancer.address, config)
        _, response = await asyncio.gather(balancer.switch(), locking)
        self.assertTrue(response.HasField("granted"))
        self.assertFalse(is_active(standby))
