"""Oracle's MySQL as the registry. The other programs use it too; these tests look at the database itself."""

import uuid

import pymysql
import pytest
from cloud import run, until


@pytest.fixture
def sql(cloud):
    with pymysql.connect(**cloud.mysql, autocommit=True) as connection, connection.cursor() as cursor:

        def sql(statement, *values):
            cursor.execute(statement, values)
            return list(cursor.fetchall())

        yield sql


def registry(cloud, *words):
    return run(cloud.paths["node"], "registry", *words, "--config", cloud.work / "node-1.toml")


def test_an_image_is_stored_in_glances_tables(cloud, alice, sql):
    [(version, has_binary_log)] = sql("SELECT @@version, @@log_bin")
    assert version.startswith("8.4.") and has_binary_log
    image = alice.upload("Débian", os_distro="debian", tags=["base"])
    row = sql("SELECT name, status, size, owner FROM images WHERE id = %s", image)
    assert row == [("Débian", "active", cloud.raw.stat().st_size, alice.project)]
    assert sql("SELECT name, value FROM image_properties WHERE image_id = %s", image) == [("os_distro", "debian")]
    assert sql("SELECT value FROM image_tags WHERE image_id = %s", image) == [("base",)]
    alice.call("DELETE", f"/v2/images/{image}", 204)
    assert sql("SELECT deleted FROM images WHERE id = %s", image) == [(1,)]


def test_rows_of_another_writer_are_served_at_once(alice, sql):
    image = str(uuid.uuid4())
    sql(
        "INSERT INTO images (id, name, status, owner, visibility, min_disk, min_ram, deleted, created_at, updated_at)"
        " VALUES (%s, 'by SQL', 'queued', %s, 'private', 0, 0, 0, UTC_TIMESTAMP(), UTC_TIMESTAMP())",
        image,
        alice.project,
    )
    # Two requests reach both nodes.
    assert [alice.show(image)["name"] for _ in range(2)] == ["by SQL"] * 2
    sql("UPDATE images SET name = 'renamed' WHERE id = %s", image)
    assert [alice.show(image)["name"] for _ in range(2)] == ["renamed"] * 2


def test_nodes_reconnect_after_their_connections_are_killed(alice, sql):
    others = "SELECT id FROM information_schema.processlist WHERE user = 'glance' AND id != CONNECTION_ID()"
    connections = set(sql(others))
    assert len(connections) >= 2
    for (connection,) in connections:
        sql("KILL %s", connection)
    until("the old connections are closed", lambda: not connections & set(sql(others)))
    created = {alice.create("after the kill") for _ in range(4)}
    assert {image["id"] for image in alice.find(name="after the kill")} == created


def test_the_check_finds_no_fault_and_a_backup_equals_the_database(cloud, alice, tmp_path):
    alice.upload("in the backup")
    registry(cloud, "check")
    registry(cloud, "backup", tmp_path / "backup")
    registry(cloud, "compare", tmp_path / "backup", "this")
