"""clients.py URL: psycopg and asyncpg with their default settings, which prepare statements automatically.

The clients write to the table "pooled" until SIGTERM, and then print their totals as JSON. The first error ends the program.
"""

import asyncio
import itertools
import json
import random
import signal
import sys
import time

import asyncpg
import psycopg

URL = sys.argv[1]
PSYCOPG_INSERT = "INSERT INTO pooled (client) VALUES (%s)"
ASYNCPG_INSERT = "INSERT INTO pooled (client) VALUES ($1)"
# Seconds between a client's transactions at most. So its next statement can arrive at any moment of a switchover.
LONGEST_THOUGHT = 0.15

# Each client is a generator that yields after each commit.


async def psycopg_transactions(name):
    async with await psycopg.AsyncConnection.connect(URL) as connection:
        for number in itertools.count(1):
            if number % 20 == 0:
                # After a rollback psycopg discards its prepared statements.
                await connection.execute(PSYCOPG_INSERT, [name])
                await connection.rollback()
            await connection.execute(PSYCOPG_INSERT, [name])
            await asyncio.sleep(0.005)
            await connection.execute("SELECT %s::int", [number])
            await connection.commit()
            yield


async def psycopg_autocommit(name):
    async with await psycopg.AsyncConnection.connect(URL, autocommit=True) as connection:
        while True:
            await connection.execute(PSYCOPG_INSERT, [name])
            yield


async def psycopg_reconnecting(name):
    while True:
        async with await psycopg.AsyncConnection.connect(URL) as connection:
            await connection.execute(PSYCOPG_INSERT, [name])
        yield


async def asyncpg_transactions(name):
    connection = await asyncpg.connect(URL)
    for number in itertools.count():
        async with connection.transaction():
            await connection.execute(ASYNCPG_INSERT, name)
            await asyncio.sleep(0.005)
            assert await connection.fetchval("SELECT $1::int", number) == number
        yield


async def asyncpg_pool(name):
    async with asyncpg.create_pool(URL) as pool:
        while True:
            await pool.execute(ASYNCPG_INSERT, name)
            yield


async def asyncpg_reconnecting(name):
    while True:
        connection = await asyncpg.connect(URL)
        await connection.execute(ASYNCPG_INSERT, name)
        await connection.close()
        yield


CLIENTS = [psycopg_transactions, asyncpg_transactions] * 2 + [
    psycopg_autocommit,
    psycopg_reconnecting,
    asyncpg_pool,
    asyncpg_reconnecting,
]


async def drive(client, stop):
    """Returns how long each transaction took, in seconds."""
    times = []
    while not stop.is_set():
        began = time.monotonic()
        await client.__anext__()
        times.append(time.monotonic() - began)
        await asyncio.sleep(random.uniform(0, LONGEST_THOUGHT))
    await client.aclose()
    return times


async def main():
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    clients = [client(f"{client.__name__} {number}") for number, client in enumerate(CLIENTS)]
    times = sum(await asyncio.gather(*(drive(client, stop) for client in clients)), [])
    print(json.dumps({"commits": len(times), "longest_ms": round(max(times) * 1000)}))


asyncio.run(main())
