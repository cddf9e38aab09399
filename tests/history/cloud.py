"""The cloud that a seed stands for: its release, stores and database, Glance's files, and its images."""

import random
import uuid
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

import stores
from database import Database
from lab import PASSWORD, Lab
from rig.ports import free_port

# 33 also stands for any later Glance that runs this script.
RELEASES = [28, 30, 33]
# Glance 2027.1 has removed `metadata_encryption_key` together with this module, which `edits.py` needs too.
CAN_ENCRYPT = find_spec("glance.common.crypt") is not None
KINDS = ["file", "rbd", "s3", "swift"]
LAYOUTS = ["single", "multi", "moved"]
RETENTION_DAYS = 30


@dataclass(frozen=True)
class Plan:
    seed: int
    release: int
    # The release before the cloud's last upgrade.
    first_release: int
    kind: str
    second_kind: str
    # "moved" begins with a single store, and then changes to `enabled_backends`.
    layout: str
    engine: str
    delayed_delete: bool
    shows_locations: bool
    encrypted: bool
    inline_swift_login: bool
    # Rare, because `unmigrate` must then wait 20 s for the node.
    node_crashes: bool

    @classmethod
    def of(cls, seed: int) -> "Plan":
        """Any 12 consecutive seeds have each release with each store, and any 36 have each with each layout."""
        chance = random.Random(f"plan {seed}")
        release, kind = RELEASES[seed % 3], KINDS[seed % 4]
        return cls(
            seed=seed,
            release=release,
            first_release=chance.choice([release, *(older for older in RELEASES if older <= release)]),
            kind=kind,
            second_kind=chance.choice(["file", "file", *(other for other in KINDS if other != kind)]),
            layout=LAYOUTS[(seed % 12 // 4 + seed // 12) % 3],
            engine=chance.choice(["mariadb", "mariadb", "mariadb", "sqlite"]),
            delayed_delete=chance.random() < 0.5,
            shows_locations=chance.random() < 0.6,
            encrypted=chance.random() < 0.2 and CAN_ENCRYPT,
            inline_swift_login=kind == "swift" and seed % 5 < 2,
            node_crashes=seed % 13 == 4,
        )

    def __str__(self) -> str:
        kinds = self.kind if self.layout == "single" else f"{self.kind}+{self.second_kind}"
        words = [f"glance-{self.release}", kinds, self.layout, self.engine]
        if self.first_release != self.release:
            words.append(f"upgraded-from-{self.first_release}")
        words += [name for name, value in vars(self).items() if value is True]
        return " ".join(words)


@dataclass
class Image:
    id: str
    owner: str
    data: bytes
    # What has happened to it, for reports and for the patterns of differences.toml.
    events: list[str] = field(default_factory=list)
    # False if Glance could not serve its data before the switch.
    readable: bool = True


class Cloud:
    def __init__(self, plan: Plan, lab: Lab, folder: Path, database: Database) -> None:
        self.plan, self.lab, self.folder, self.database = plan, lab, folder, database
        self.random = random.Random(plan.seed)
        self.images: list[Image] = []
        self.port = free_port()
        self.etc, self.staging = folder / "etc", folder / "staging"
        for path in (self.etc, self.staging, folder / "tasks"):
            path.mkdir()

        self.key = "sixteen-byte-key" if plan.encrypted else ""
        self.store = stores.create(plan.kind, lab, folder / "main", plan.inline_swift_login)
        self.stores = {"main": self.store}
        if plan.layout != "single":
            self.stores["second"] = stores.create(plan.second_kind, lab, folder / "second")
        self.multi_store = plan.layout == "multi"

    def new_id(self) -> str:
        return str(uuid.UUID(int=self.random.getrandbits(128), version=4))

    def status(self, image: Image) -> str:
        return str(self.database.image(image.id)["status"])

    def contents(self) -> dict[str, int]:
        """Returns the size of each object in the stores, and of each file that Glance has staged."""
        sizes = {f"staging/{path.name}": path.stat().st_size for path in self.staging.iterdir() if path.is_file()}
        for store_name, store in self.stores.items():
            sizes |= {f"{store_name}/{name}": size for name, size in store.contents().items()}
        return sizes

    def store_sections(self) -> str:
        """Returns the options for the stores. They continue the section `[DEFAULT]`."""
        if not self.multi_store:
            return (
                f"node_staging_uri = file://{self.staging}\n[task]\nwork_dir = {self.folder}/tasks\n"
                f"[glance_store]\nstores = {self.store.kind},http\ndefault_store = {self.store.kind}\n"
                + self.store.options
            )
        backends = ", ".join(f"{name}:{store.kind}" for name, store in self.stores.items())
        return (
            f"enabled_backends = {backends}, web:http\n[glance_store]\ndefault_backend = main\n"
            f"[os_glance_staging_store]\nfilesystem_store_datadir = {self.staging}\n"
            f"[os_glance_tasks_store]\nfilesystem_store_datadir = {self.folder}/tasks\n"
            + "".join(f"[{name}]\n{store.options}" for name, store in self.stores.items())
        )

    def write_files(self, venv: Path) -> None:
        """Writes Glance's configuration. Options that the plan does not choose keep their defaults."""
        shared = f"[database]\nconnection = {self.database.url}\n[DEFAULT]\n"
        if self.key:
            shared += f"metadata_encryption_key = {self.key}\n"
        if self.plan.delayed_delete:
            shared += "delayed_delete = true\n"
            retention = f"scrub_time = {RETENTION_DAYS * 86400}\n"
            (self.etc / "glance-scrubber.conf").write_text(shared + retention + self.store_sections())
        if self.plan.shows_locations:
            shared += "show_image_direct_url = true\nshow_multiple_locations = true\n"

        (self.etc / "glance-api.conf").write_text(
            f"{shared}bind_host = 127.0.0.1\nbind_port = {self.port}\n{self.store_sections()}"
            f"[import_filtering_opts]\nallowed_hosts = [127.0.0.1]\nallowed_ports = [{self.lab.web.server_port}]\n"
            f"[oslo_concurrency]\nlock_path = {self.folder}/lock\n[paste_deploy]\nflavor = keystone\n"
            f"[keystone_authtoken]\nwww_authenticate_uri = {self.lab.keystone.url}\n"
            f"auth_url = {self.lab.keystone.url}\nauth_type = password\nusername = services\npassword = {PASSWORD}\n"
            "project_name = services\nuser_domain_id = default\nproject_domain_id = default\n"
        )
        paste = (venv / "etc/glance/glance-api-paste.ini").read_text()
        (self.etc / "glance-api-paste.ini").write_text(paste.replace("/etc/glance", str(self.etc)))
