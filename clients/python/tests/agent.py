"""The agent program of the Python client: tests/client_scenarios/agent.rs of the repository describes it."""

import asyncio
import logging
import os
import ssl
import sys
import time

import ticketlock
import ticketlock.aio


def report(*words):
    if "AGENT_TIMESTAMPS" in os.environ:
        words += (f"@{time.time_ns() // 1_000_000}",)
    # One write, so that a kill cannot leave half a line.
    print(" ".join(map(str, words)) + "\n", end="", flush=True)


class Agent:
    def __init__(self, client):
        self.client = client
        # Tasks of requests, and locks.
        self.requests, self.locks = {}, {}

    async def lock(self, name, key, ttl, wait, *extras):
        options = {"ttl": int(ttl) / 1000, "on_queued": lambda ahead: report(name, "queued", ahead)}
        client = self.client
        for option, _, value in (extra.partition("=") for extra in extras):
            if option == "via":
                client = ticketlock.aio.Client(f"http://{value}")
            elif option == "notify":
                options["on_contended"] = lambda waiters: report(name, "contended", waiters)
                options["on_release_requested"] = lambda it: report(name, "asked", it.message, round(it.within / 60))
            elif option == "manual":
                options["auto_renew"] = False
            elif option == "permits":
                permits, capacity = map(int, value.split("/"))
                options["permits"] = permits
                options["capacity"] = capacity or None
            elif option == "once":
                options["once"] = value
            elif option == "sequence":
                options["sequence"] = int(value)
            elif option == "label":
                options["metadata"] = {"label": value}
            elif option not in ("reenter", "detach"):
                options[option] = int(value) / 1000 if value else True
        if wait == "0":
            lock = await client.try_lock(key, **options)
            if lock is None:
                return report(name, "refused", "HELD")
        else:
            lock = await client.lock(key, wait_timeout=None if wait == "-" else int(wait) / 1000, **options)
        self.locks[name] = lock
        if "detach" in extras:
            return await self.detach(name)
        report(name, "granted", lock.fencing_token)
        if "reenter" in extras:
            mode = {option: options[option] for option in ("shared", "permits", "capacity") if option in options}
            inner = await client.lock(key, reentrant=True, wait_timeout=0, **mode)
            await inner.unlock()
            report(name, "reentered", inner.fencing_token)
        if error := await lock.lost():
            report(name, "lost", error.reason)

    async def unlock(self, name, note=""):
        await self.locks[name].unlock(note=note)
        report(name, "unlocked")

    async def finish(self, name, outcome):
        await self.locks[name].unlock(success=outcome == "success")
        report(name, "unlocked")

    async def lease(self, name):
        report(name, "lease", int(self.locks[name].valid_for * 1000))

    async def member(self, name):
        report(name, "member", self.locks[name].member)

    async def members(self, name):
        report(name, "members", ",".join(self.locks[name].members))

    async def release(self, name):
        report(name, "released", str(await self.locks[name].release()).lower())

    async def extend(self, name, ttl):
        await self.locks[name].extend(int(ttl) / 1000)
        report(name, "valid", int(self.locks[name].valid_for))

    async def detach(self, name):
        report(name, "detached", await self.locks[name].detach())

    async def renew(self, name, key, token, ttl):
        report(name, "valid", int(await self.client.renew(key, int(token), int(ttl) / 1000)))

    async def unlock_token(self, name, key, token):
        report(name, "released", str(await self.client.unlock_token(key, int(token), success=True)).lower())

    async def get(self, name, key):
        info = await self.client.get(key)
        holders, waiters = (",".join(it.metadata.get("label", "?") for it in tickets) for tickets in (info.holders, info.waiters))
        report(name, "state", f"{holders}/{waiters}")

    async def slot(self, name):
        report(name, "slot", self.locks[name].slot)

    async def probe(self, name, endpoints, *settings):
        logging.basicConfig(level=logging.DEBUG)
        try:
            options = {setting: bytes.fromhex(value).decode() for setting, value in (it.split("=") for it in settings)}
            if "token_function" in options:
                token = options["token_function"]
                options["token_function"] = lambda: token
            if "own_tls" in options:
                options["ssl_context"] = ssl.create_default_context(cafile=options.pop("own_tls"))
                # Like many private CAs, that of the tests has no key usage, which the strict mode requires.
                options["ssl_context"].verify_flags &= ~ssl.VERIFY_X509_STRICT
            if "header" in options:
                header, _, value = options.pop("header").partition(":")
                options["headers"] = {header: value}
            async with ticketlock.aio.Client(endpoints, **options) as client, client.lock(name) as lock:
                logging.info("%r %r", vars(client), vars(lock))
            report(name, "unlocked")
        except (OSError, ValueError, ticketlock.Error) as error:
            logging.exception("%r", error)
            report(name, "failed", error)

    async def held(self, name):
        report(name, "held", str(self.locks[name].is_held).lower())

    async def run(self, action, name, *parameters):
        try:
            await getattr(self, action)(name, *parameters)
        except asyncio.CancelledError:
            report(name, "cancelled")
        except ticketlock.NotAcquired as error:
            report(name, "refused", error.reason)
        except ticketlock.LockLost as error:
            report(name, "lost", error.reason)
        except ticketlock.Error as error:
            delay = round((error.retry_after or 0) * 1000)
            report(name, "failed", error, f"retry_after={delay} field={error.metadata.get('field', '')}")


async def main():
    client = ticketlock.aio.Client(timeout=int(os.environ.get("AGENT_TIMEOUT_MS", "30000")) / 1000)
    agent, tasks = Agent(client), set()
    while (command := (await asyncio.to_thread(sys.stdin.readline)).split()) not in ([], ["end"]):
        if command == ["close"]:
            await client.close()
            report("closed")
        elif command[0] == "cancel":
            agent.requests[command[1]].cancel()
        else:
            task = asyncio.create_task(agent.run(*command))
            tasks.add(task)
            if command[0] == "lock":
                agent.requests[command[1]] = task


asyncio.run(main())
