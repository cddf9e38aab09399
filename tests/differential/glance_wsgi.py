"""Glance's WSGI application, with SQLite transactions that wait for each other.

A transaction that has read and then writes fails at once if another one is writing, whatever the timeout. Glance writes
whenever a client lists an image's tasks. Polling could therefore end an import's thread, which logs nothing and leaves
the task unfinished for good.
"""

import sqlalchemy
from glance.wsgi.api import application

__all__ = ["application"]


@sqlalchemy.event.listens_for(sqlalchemy.Engine, "before_cursor_execute", retval=True, named=True)
def take_write_lock_at_begin(conn, statement, parameters, **_):
    if conn.dialect.name == "sqlite" and statement == "BEGIN":
        statement = "BEGIN IMMEDIATE"
    return statement, parameters
