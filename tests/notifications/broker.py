"""A private RabbitMQ, with its own directory, ports and Erlang port mapper, all on loopback."""

import json
import os
import secrets
import shutil
import subprocess
from pathlib import Path

from rig.ports import accepts, free_port
from rig.processes import Server, spawn
from rig.waiting import require

DEBIAN_PROGRAMS = Path("/usr/lib/rabbitmq/bin")
USER = "glance"
PASSWORD = "rabbit-password-4f1c"

# These flags reach every Erlang VM, including those of rabbitmqctl. Idle schedulers sleep instead of spinning.
ERLANG_FLAGS = (
    "+S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false -kernel inet_dist_use_interface {127,0,0,1}"
)

CONFIG = """
listeners.tcp.1 = 127.0.0.1:{port}
load_definitions = {folder}/definitions.json
log.console = true
log.file = false
max_message_size = 65536
"""

TLS_CONFIG = """
listeners.ssl.1 = 127.0.0.1:{port}
ssl_options.cacertfile = {folder}/ca.pem
ssl_options.certfile = {folder}/server.pem
ssl_options.keyfile = {folder}/server.key
ssl_options.verify = verify_peer
ssl_options.fail_if_no_peer_cert = {required}
"""


class Broker(Server):
    """One RabbitMQ node. `USER` has all permissions in each of `vhosts`.

    It runs Debian's package, or the one in the conda environment `conda`. `config` is added to its rabbitmq.conf.
    """

    def __init__(self, folder: Path, vhosts: list[str], conda: Path | None = None, config: str = "") -> None:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        self.folder, self.port, self.tls_port = folder, free_port(), free_port()
        self.programs = conda / "lib/rabbitmq/sbin" if conda else DEBIAN_PROGRAMS
        self.config = config
        self.tls_config = ""
        everything = {"configure": ".*", "write": ".*", "read": ".*"}
        definitions = {
            "users": [{"name": USER, "password": PASSWORD, "tags": ""}],
            "vhosts": [{"name": name} for name in vhosts],
            "permissions": [{"user": USER, "vhost": name, **everything} for name in vhosts],
        }
        (folder / "definitions.json").write_text(json.dumps(definitions))
        (folder / "plugins").write_text("[].\n")
        (folder / ".erlang.cookie").write_text(secrets.token_hex(16))
        (folder / ".erlang.cookie").chmod(0o400)
        control_port = str(free_port())
        self.environment = {
            "PATH": (f"{conda}/bin:" if conda else "") + os.environ["PATH"],
            "LANG": "C.UTF-8",
            "HOME": str(folder),
            "ERL_FLAGS": ERLANG_FLAGS,
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(free_port()),
            "ERL_CRASH_DUMP_SECONDS": "0",
            "RABBITMQ_NODENAME": "rabbit@localhost",
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_CTL_DIST_PORT_MIN": control_port,
            "RABBITMQ_CTL_DIST_PORT_MAX": control_port,
            "RABBITMQ_CONF_ENV_FILE": str(folder / "absent.conf"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(folder / "absent.config"),
            "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(folder / "data"),
            "RABBITMQ_LOG_BASE": str(folder / "log"),
            "RABBITMQ_SCHEDULER_BIND_TYPE": "u",
            # The start script then replaces itself with the VM, so a signal to the process reaches the broker.
            "RABBITMQ_ALLOW_INPUT": "true",
        }
        command, options = [self.programs / "rabbitmq-server", "-noinput"], {"cwd": folder, "env": self.environment}
        super().__init__(command, folder / "output.log", self.is_listening, **options)
        self.port_mapper = spawn(["epmd"], self.log, **options)

    def url(self, vhost: str) -> str:
        """Returns oslo.messaging's `transport_url` for the listener without TLS."""
        return f"rabbit://{USER}:{PASSWORD}@127.0.0.1:{self.port}/{vhost}"

    def start(self) -> None:
        """Starts the broker unless it runs, and waits until it accepts connections."""
        if self.is_running():
            return
        config = CONFIG.format(port=self.port, folder=self.folder) + self.config + self.tls_config
        (self.folder / "rabbitmq.conf").write_text(config)
        super().start()
        self.wait_until_ready(120)

    def is_listening(self) -> bool:
        return accepts("127.0.0.1", self.tls_port if self.tls_config else self.port)

    def enable_tls(self, certificates: Path, require_client_certificate: bool) -> None:
        """Restarts the broker with a second listener that uses `ca.pem`, `server.pem` and `server.key`."""
        self.kill()
        required = str(require_client_certificate).lower()
        self.tls_config = TLS_CONFIG.format(port=self.tls_port, folder=certificates, required=required)
        self.start()

    def control(self, *arguments: str) -> str:
        """Runs `rabbitmqctl` and returns its output."""
        command = [self.programs / "rabbitmqctl", "--quiet", *arguments]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=120)
        require(done.returncode == 0, f"rabbitmqctl {' '.join(arguments)} failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    def table(self, *arguments: str) -> list[dict]:
        """Returns the rows of a `rabbitmqctl list_*` command."""
        return json.loads(self.control("--formatter", "json", *arguments))

    def close(self) -> None:
        self.kill()
        self.port_mapper.kill()
        self.port_mapper.wait()
