"""Runs one release of Glance. Its modules are imported once, and each command then runs in a forked process.

Each line of standard input is a JSON list: a log file, a function of `COMMANDS` and that function's arguments. The
reply is a line with the process ID, and another with the exit code once the process has ended.
"""

import functools
import gc
import importlib
import json
import os
import socketserver
import sys
import traceback
from collections.abc import Callable
from wsgiref import simple_server

SLOW_IMPORTS = [
    "glance.common.wsgi_app",
    "glance.api.v2.router",
    "glance.async_.flows.api_image_import",
    "glance.async_.taskflow_executor",
    "glance.db.sqlalchemy.api",
    "glance_store._drivers.rbd",
    "glance_store._drivers.s3",
    "glance_store._drivers.swift.store",
    "keystonemiddleware.auth_token",
    "pymysql",
    "sqlalchemy.dialects.mysql",
    "sqlalchemy.dialects.sqlite",
]


class Server(socketserver.ThreadingMixIn, simple_server.WSGIServer):
    request_queue_size = 64


def serve(etc: str, port: str) -> None:
    from glance.common import wsgi_app

    os.environ["OS_GLANCE_CONFIG_DIR"] = etc
    simple_server.make_server("127.0.0.1", int(port), wsgi_app.init_app(), Server).serve_forever()


def scrub(etc: str, *restore: str) -> None:
    """Restores the given images, or else makes one pass of the scrubber.

    The program `glance-scrubber` does the same, but refuses to restore while any process has its name.
    """
    import glance_store
    from glance import scrubber
    from glance.common import config
    from oslo_config import cfg
    from oslo_log import log

    own_file = f"{etc}/glance-scrubber.conf"
    config.parse_args(["--config-file", own_file if os.path.exists(own_file) else f"{etc}/glance-api.conf"])
    log.setup(cfg.CONF, "glance")
    if cfg.CONF.enabled_backends:
        glance_store.register_store_opts(cfg.CONF)
        glance_store.create_multi_stores(cfg.CONF)
    else:
        glance_store.register_opts(cfg.CONF)
        glance_store.create_stores(cfg.CONF)

    program = scrubber.Scrubber(glance_store)
    for image in restore:
        program.revert_image_status(image)
    if not restore:
        program.run()
    # Newer releases scrub in threads, and do not wait for them.
    if hasattr(program, "executor"):
        program.executor.shutdown()


COMMANDS: dict[str, Callable[..., None]] = {"serve": serve, "scrub": scrub}


def run_child(log: str, command: str, arguments: list[str]) -> None:
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    try:
        COMMANDS[command](*arguments)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def remember_s3_description() -> None:
    """Glance makes a new S3 client for each request, and each client would parse megabytes of JSON."""
    import boto3
    from botocore.loaders import JSONFileLoader

    parse = functools.cache(JSONFileLoader().load_file)
    JSONFileLoader.load_file = staticmethod(parse)
    boto3.Session("unused", "unused").client("s3", endpoint_url="http://127.0.0.1")


def main() -> None:
    for name in SLOW_IMPORTS:
        importlib.import_module(name)
    remember_s3_description()
    # Otherwise the garbage collector of each child would copy all of this memory.
    gc.freeze()

    for line in sys.stdin:
        log, command, *arguments = json.loads(line)
        child = os.fork()
        if child == 0:
            run_child(log, command, arguments)
        print(child, flush=True)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)


if __name__ == "__main__":
    main()
