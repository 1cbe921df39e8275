"""Uses the documented core API of the Python client."""

import asyncio
import os
import queue
import subprocess

import ticketlock
import ticketlock.aio

queued, lost = queue.Queue(), queue.Queue()
with ticketlock.Client(os.environ["TICKETLOCK_ENDPOINT"], owner="ann", token="any", ca=None, timeout=20) as client:
    with client.lock("python", wait_timeout=20, ttl=30, metadata={"a": "b"}) as lock:
        assert isinstance(lock, ticketlock.Lock) and lock.key == "python" and lock.is_held
        assert client.try_lock("python") is None
        try:
            client.lock("python", wait_timeout=1, on_queued=queued.put)
            raise AssertionError("granted twice")
        except ticketlock.NotAcquired as error:
            assert (error.reason, queued.get()) == ("WAIT_TIMEOUT", 0)
    assert not lock.is_held and lock.lost() is None
    second = client.try_lock("python", ttl=30, on_lost=lost.put)
    assert second.fencing_token > lock.fencing_token
    force = ["force-unlock", "python", f"--token={second.fencing_token}", "--reason=test"]
    subprocess.run([os.environ["COMMAND"], *force], check=True, capture_output=True)
    assert lost.get().reason == second.lost().reason == "REVOKED"
    try:
        second.unlock(success=False, note="half done")
        raise AssertionError("the loss was not reported")
    except ticketlock.LockLost as error:
        assert isinstance(error, ticketlock.Error) and not isinstance(error, ticketlock.Unavailable)
client.close()


async def main() -> None:
    async with ticketlock.aio.Client(endpoints=[os.environ["TICKETLOCK_ENDPOINT"]]) as client:
        async with client.lock("python") as first:
            assert isinstance(first, ticketlock.aio.Lock) and first.is_held and await client.try_lock("python") is None
        lock = await client.lock("python")
        assert lock.key == "python" and lock.fencing_token > first.fencing_token
        await lock.unlock(success=True, note="fine")
        assert await lock.lost() is None
    await client.close()


asyncio.run(main())
print("done")
