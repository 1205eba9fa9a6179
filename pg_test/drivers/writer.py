"""Writes numbered rows with a Python driver that printed.py configures. Usage: writer.py DRIVER WRITER ATTEMPTS"""

import asyncio
import sys
import time

import printed

DRIVER, WRITER, ATTEMPTS = sys.argv[1:]
INSERT = "INSERT INTO written (writer, n) VALUES ({}, {}) ON CONFLICT DO NOTHING"
READ_ONLY = "25006"


def with_psycopg():
    from psycopg.errors import ReadOnlySqlTransaction

    def write(n):
        with printed.pool.connection() as connection:
            try:
                connection.execute(INSERT.format("%s", "%s"), [WRITER, n])
            except ReadOnlySqlTransaction:
                connection.close()
                raise

    return write


def with_sqlalchemy():
    from sqlalchemy import text
    from sqlalchemy.exc import DBAPIError

    def write(n):
        with printed.engine.begin() as connection:
            try:
                connection.execute(text(INSERT.format(":writer", ":n")), {"writer": WRITER, "n": n})
            except DBAPIError as error:
                if error.orig.sqlstate == READ_ONLY:
                    connection.invalidate()
                raise

    return write


def with_django():
    import django
    from django.conf import settings
    from django.core import signals
    from django.db import DatabaseError, connection

    settings.configure(DATABASES=printed.DATABASES)
    django.setup()

    def write(n):
        # Django checks its persistent connection at these signals, which it sends for each request.
        signals.request_started.send(None)
        try:
            with connection.cursor() as cursor:
                cursor.execute(INSERT.format("%s", "%s"), [WRITER, n])
        except DatabaseError as error:
            if error.__cause__.sqlstate == READ_ONLY:
                connection.close()
            raise
        finally:
            signals.request_finished.send(None)

    return write


def with_asyncpg():
    loop = asyncio.new_event_loop()
    pool = None

    def write(n):
        nonlocal pool
        # The pool connects when it is created, which fails while there is no leader.
        pool = pool or loop.run_until_complete(printed.create_pool())
        loop.run_until_complete(pool.execute(INSERT.format("$1", "$2"), WRITER, n))

    return write


def main():
    drivers = {"psycopg": with_psycopg, "sqlalchemy": with_sqlalchemy, "django": with_django, "asyncpg": with_asyncpg}
    write = drivers[DRIVER]()
    n = 1
    for _ in range(int(ATTEMPTS)):
        try:
            write(n)
            print("acknowledged", n, flush=True)
            n += 1
        except Exception as error:
            print("failed:", repr(error), flush=True)
        time.sleep(0.1)


main()
