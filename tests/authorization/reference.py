"""The real Glance, whose WSGI application runs in this process.

That is several times faster than a server, and lets the test undo a request by restoring Glance's database and files.
Glance needs this after refusals too: it deletes an image's data before its database layer refuses the deletion.
"""

import atexit
import gc
import json
import os
import sqlite3
import sys
import warnings
from pathlib import Path

import jsonschema
import webob
from differential import servers, wire
from glance.api import common
from glance.api.v2 import cached_images
from glance.common import config, wsgi_app
from oslo_config import cfg
from service import Service, until

CONFIGURATION = """
[DEFAULT]
enabled_backends = store1:file,store2:file,web:http
default_log_levels = glance=CRITICAL,taskflow=CRITICAL,glance_store=CRITICAL,oslo_policy=ERROR
[database]
sqlite_synchronous = false
[taskflow_executor]
engine_mode = serial
"""
DATA_FOLDERS = ("store1", "store2", "staging", "tasks", "cache", "cache/queue")


class DeferredTasks:
    """Replaces Glance's pool of task threads, so that a task has ended before the next request is sent."""

    def __init__(self):
        self.waiting = []

    def spawn(self, function, *arguments):
        self.waiting.append((function, arguments))

    def run(self):
        while self.waiting:
            function, arguments = self.waiting.pop(0)
            try:
                function(*arguments)
            except Exception:
                # A pool discards the exception too. The task's status shows that it did not succeed.
                continue


class Reference(Service):
    def __init__(self, folder, venv):
        super().__init__(servers.configure_reference(folder, venv, {}, more=CONFIGURATION))
        self.folder = Path(folder)
        self.tasks = DeferredTasks()
        common.get_thread_pool = lambda *_arguments, **_keywords: self.tasks
        # Glance validates its own schemas for every request body, which takes a quarter of its time. Bodies are still
        # validated.
        jsonschema.Draft202012Validator.check_schema = lambda _schema: None
        os.environ["OS_GLANCE_CONFIG_DIR"] = str(self.folder / "etc")
        self.application = wsgi_app.init_app()
        # Glance would send uncaught exceptions to its log, and shut down the replaced pool at exit.
        sys.excepthook = sys.__excepthook__
        atexit.unregister(wsgi_app.drain_workers)
        warnings.simplefilter("ignore")
        self.database = sqlite3.connect(self.folder / "reference.db", timeout=30)
        self.database.execute("PRAGMA synchronous = OFF")
        self.saved_database = sqlite3.connect(":memory:")
        self.saved_files = {}
        self.saved_version = None

    def use_policy(self, policy):
        (self.folder / "etc/policy.yaml").write_text(json.dumps(policy.rules))
        cfg.CONF.set_override("enforce_new_defaults", policy.enforce_new_defaults, "oslo_policy")
        # A running Glance keeps the rules that a changed file no longer has, so the application is built again.
        self.application = config.load_paste_app("glance-api")
        gc.collect()
        gc.freeze()

    def attempt(self, request, headers):
        call = webob.Request.blank(self.fill(request.path), method=request.method, headers=headers | request.headers)
        if request.body is not None:
            call.body = self.fill(request.payload().decode()).encode()
        try:
            response = call.get_response(self.application)
            answer = wire.Answer(response.status_int, {}, response.body)
        except Exception as error:
            # A WSGI server would answer in the same way.
            answer = wire.Answer(500, {}, f"uncaught {error!r}".encode())
        self.tasks.run()
        until("Glance's cache worker", lambda: not cached_images.WORKER.q.unfinished_tasks)
        return answer

    def final_statuses(self, read_tasks):
        return {task["status"] for task in read_tasks()}

    def create_targets(self):
        super().create_targets()
        self.database.backup(self.saved_database)
        self.saved_files = {path: Path(path).read_bytes() for path in self.data_files()}
        self.saved_version = self.database_version()

    def undo(self, case, decision):
        if self.database_version() != self.saved_version:
            self.saved_database.backup(self.database)
            self.saved_version = self.database_version()
        present = self.data_files()
        for path in present - self.saved_files.keys():
            os.unlink(path)
        for path in self.saved_files.keys() - present:
            Path(path).write_bytes(self.saved_files[path])

    def database_version(self):
        """Returns a number that changes whenever Glance commits a change."""
        return self.database.execute("PRAGMA data_version").fetchone()[0]

    def data_files(self):
        return {entry.path for name in DATA_FOLDERS for entry in os.scandir(self.folder / name) if entry.is_file()}
