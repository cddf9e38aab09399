"""Glance's database, on SQLite or MariaDB, as an operator with an SQL client sees it."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pymysql
from lab import Lab
from programs import Glance

Row = dict[str, Any]
# In an order that satisfies the foreign keys.
IMAGE_TABLES = ["images", "image_locations", "image_properties", "image_members", "image_tags"]


class Database:
    def __init__(self, url: str, connection: Any) -> None:
        self.url, self.connection = url, connection

    def run(self, statement: str, *values: object) -> list[Row]:
        if not isinstance(self.connection, sqlite3.Connection):
            statement = statement.replace("?", "%s")
        cursor = self.connection.cursor()
        cursor.execute(statement, values)
        names = [column[0] for column in cursor.description or []]
        return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()]

    def insert(self, table: str, row: Row) -> None:
        columns = ", ".join(f"`{name}`" for name in row)
        self.run(f"insert into {table} ({columns}) values ({', '.join('?' * len(row))})", *row.values())

    def update(self, table: str, row_id: object, **values: object) -> None:
        assignments = ", ".join(f"`{name}` = ?" for name in values)
        self.run(f"update {table} set {assignments} where id = ?", *values.values(), row_id)

    def image(self, image_id: str) -> Row:
        return self.run("select * from images where id = ?", image_id)[0]

    def locations(self, image_id: str) -> list[Row]:
        return self.run(
            "select * from image_locations where image_id = ? and status != 'deleted' order by id", image_id
        )

    @contextmanager
    def undoing_changes(self) -> Iterator[None]:
        """Glance repairs some rows when it reads them. The node must also cope with rows that nobody has read."""
        saved = {table: self.run(f"select * from {table}") for table in IMAGE_TABLES}
        yield
        for table in reversed(IMAGE_TABLES):
            self.run(f"delete from {table}")
        for table, rows in saved.items():
            for row in rows:
                self.insert(table, row)


class Databases:
    """Makes empty databases. Each release's `db_sync` runs once for each engine, and its result is copied."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.templates: set[str] = set()

    def sqlite(self, glance: Glance, folder: Path) -> Database:
        template = self.lab.work / f"empty-{glance.release}.db"
        if template.name not in self.templates:
            template.unlink(missing_ok=True)
            glance.create_schema(f"sqlite:///{template}", self.lab.work)
            self.templates.add(template.name)

        path = shutil.copy(template, folder / "glance.db")
        connection = sqlite3.connect(path, timeout=30, isolation_level=None)
        connection.execute("pragma synchronous = off")
        return Database(f"sqlite:///{path}", connection)

    def mariadb(self, glance: Glance) -> Database:
        template = f"image_empty_{glance.release}"
        if template not in self.templates:
            glance.create_schema(self.recreate(template).url, self.lab.work)
            self.templates.add(template)

        database = self.recreate("image_history")
        database.run("set foreign_key_checks = 0")
        for row in database.run(f"show tables from {template}"):
            (table,) = row.values()
            database.run(database.run(f"show create table {template}.{table}")[0]["Create Table"])
            database.run(f"insert into {table} select * from {template}.{table}")
        database.run("set foreign_key_checks = 1")
        return database

    def recreate(self, name: str) -> Database:
        port = self.lab.mariadb_port
        connection = pymysql.connect(host="127.0.0.1", port=port, user="image", password="imagepass", autocommit=True)
        database = Database(f"mysql+pymysql://image:imagepass@127.0.0.1:{port}/{name}", connection)
        for statement in ("drop database if exists", "create database", "use"):
            database.run(f"{statement} {name}")
        return database
