"""Builds the deb, the rpm, the tarball and the container image from built binaries. `cargo xtask package` runs this.

All four start from one file tree (`install_files` and `install_harness`), and each format changes only what its
conventions require.
"""

import argparse
import email.utils
import gzip
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import manual
import notices

HERE = Path(__file__).resolve().parent
OPS = HERE.parent
ZSH_COMPLETIONS = "usr/share/zsh/site-functions"
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/{program}",
    "fish": "usr/share/fish/vendor_completions.d/{program}.fish",
    "zsh": ZSH_COMPLETIONS + "/_{program}",
}
# Patterns below ops/, and the directory in which their files are installed.
FILES = {
    "package/config/*.toml": "etc/glimpse",
    "*.service": "usr/lib/systemd/system",
    "*.timer": "usr/lib/systemd/system",
    "catalog/*.toml": "usr/share/glimpse/catalog",
    "package/check-unit.sh": "usr/share/glimpse",
    "package/leave-nova.sh": "usr/share/glimpse",
    "package/restart-mount.sh": "usr/share/glimpse",
    "glimpse.example.toml": "usr/share/glimpse",
    "../docs/reference/configuration.md": "usr/share/glimpse",
    "overrides/*": "usr/share/glimpse/overrides",
    "examples/*.toml": "usr/share/glimpse/examples",
    "prometheus/*.yml": "usr/share/glimpse/prometheus",
    "grafana/*.json": "usr/share/glimpse/grafana",
    "../LICENSE": "usr/share/licenses/glimpse",
}
# The user "glimpse" that image/base.sh creates. Kubernetes can verify `runAsNonRoot` only for a number.
IMAGE_USER = "42415:42415"
IMAGE_SCRIPTS = ("kolla_start", "kolla_set_configs.py", "healthcheck_curl.py", "uwsgi", "glance-api", "glance-manage")
# The paths by which settings for an image based on Rocky Linux or CentOS name the system's CA bundle.
CA_BUNDLE_LINKS = (
    "etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "etc/pki/tls/cert.pem",
    "etc/pki/tls/certs/ca-bundle.crt",
    "etc/pki/tls/certs/ca-bundle.trust.crt",
    "etc/ssl/certs/ca-bundle.crt",
    "etc/ssl/certs/ca-bundle.trust.crt",
)


@dataclass(frozen=True)
class Build:
    version: str
    revision: int
    maintainer: str
    output: Path
    image_base: Path | None
    is_fast: bool

    @classmethod
    def from_options(cls, options: argparse.Namespace, output: Path) -> "Build":
        version = run(options.binary, "-V").split()[-1]
        return cls(version, options.revision, options.maintainer, output, options.image_base, options.fast)

    def fill(self, template: str, **more: str) -> str:
        """Returns the text of a template in this directory, with each @NAME@ replaced."""
        values = {"VERSION": self.version, "REVISION": str(self.revision), "MAINTAINER": self.maintainer, **more}
        return re.sub(r"@([A-Z]+)@", lambda match: values[match[1]], (HERE / template).read_text())


def run(*command: str | Path, cwd: Path | None = None) -> str:
    return subprocess.run(command, cwd=cwd, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def write(path: Path, content: str | bytes, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)


def install_program(binary: Path, name: str, tree: Path) -> None:
    """Installs a stripped copy of `binary` as `name`, with its completions and manual pages."""
    program = tree / "usr/bin" / name
    program.parent.mkdir(parents=True, exist_ok=True)
    run("strip", "--remove-section=.comment", "-o", program, binary)
    program.chmod(0o755)

    for shell, path in COMPLETIONS.items():
        write(tree / path.format(program=name), run(program, "completions", shell) + "\n")
    pages = tree / "usr/share/man/man1"
    pages.mkdir(parents=True, exist_ok=True)
    run(program, "man", pages)
    run("gzip", "-9n", *pages.glob("*.1"))


def install_harness(options: argparse.Namespace, tree: Path) -> None:
    """Installs the load harness. In a checkout, the name glimpse-bench belongs to the program with the suites."""
    install_program(options.harness or options.binary.with_name("glimpse-harness"), "glimpse-bench", tree)


def install_files(binary: Path, tree: Path) -> None:
    install_program(binary, "glimpse", tree)

    for pattern, directory in FILES.items():
        sources = [path for path in OPS.glob(pattern) if "test" not in path.stem]
        if not sources:
            sys.exit(f"error: no file matches ops/{pattern}")
        for source in sources:
            # A configuration may come to hold passwords.
            write(tree / directory / source.name, source.read_bytes(), 0o640 if directory == "etc/glimpse" else 0o644)

    for source in (OPS / "ansible").rglob("*.*"):
        write(tree / "usr/share/glimpse" / source.relative_to(OPS), source.read_bytes())

    # These are not in /usr/share/doc, which minimal systems leave out when they install a package.
    write(tree / "usr/share/glimpse" / notices.FILE_NAME, notices.render())
    for source in manual.files():
        write(tree / manual.DIRECTORY / source.relative_to(OPS.parent), source.read_bytes())


def build_deb(build: Build, tree: Path) -> Path:
    (tree / ZSH_COMPLETIONS).rename(tree / "usr/share/zsh/vendor-completions")
    # Debian 12 keeps units in /lib. Later versions reach the same directory through a link.
    (tree / "usr/lib").rename(tree / "lib")
    shutil.rmtree(tree / "usr/share/licenses")
    documents = tree / "usr/share/doc/glimpse"
    write(documents / "copyright", build.fill("deb/copyright"))
    changelog = build.fill("deb/changelog", DATE=email.utils.formatdate(time.time(), localtime=True))
    write(documents / "changelog.Debian.gz", gzip.compress(changelog.encode(), mtime=0))

    # dpkg-shlibdeps runs only in a source package, on a tree that has a control directory.
    write(tree.parent / "debian/control", "")
    control = tree / "DEBIAN"
    control.mkdir()
    programs = sorted((tree / "usr/bin").iterdir())
    libraries = run("dpkg-shlibdeps", "-O", *programs, cwd=tree.parent).removeprefix("shlibs:Depends=")
    architecture = run("dpkg", "--print-architecture")
    size = run("du", "-sk", "--apparent-size", tree).split()[0]
    files = sorted(str(path.relative_to(tree)) for path in tree.rglob("*") if path.is_file())
    configuration = [path for path in files if path.startswith("etc/")]
    write(control / "control", build.fill("deb/control", ARCHITECTURE=architecture, LIBRARIES=libraries, SIZE=size))
    # Never edit the packaged configurations, not even a comment: dpkg would stop an unattended upgrade to ask.
    write(control / "conffiles", "".join(f"/{path}\n" for path in configuration))
    write(control / "md5sums", run("md5sum", *(path for path in files if path not in configuration), cwd=tree) + "\n")
    for script in ("postinst", "prerm", "postrm"):
        write(control / script, build.fill(f"deb/{script}"), 0o755)
    deb = build.output / f"glimpse_{build.version}-{build.revision}_{architecture}.deb"
    run("dpkg-deb", "--root-owner-group", *(["-Zgzip", "-z1"] if build.is_fast else ["-Zxz"]), "--build", tree, deb)
    return deb


def build_rpm(build: Build, tree: Path) -> Path:
    spec = tree.parent / "glimpse.spec"
    write(spec, build.fill("glimpse.spec"))
    name = f"glimpse-{build.version}-{build.revision}.{platform.machine()}.rpm"
    macros = {
        "tree": tree,
        "_topdir": tree.parent / "rpm",
        "_rpmdir": build.output,
        "_rpmfilename": name,
        "_binary_payload": "w1.gzdio" if build.is_fast else "w6.xzdio",
    }
    run("rpmbuild", "-bb", "--quiet", *(f"--define={macro} {value}" for macro, value in macros.items()), spec)
    return build.output / name


def build_tarball(build: Build, tree: Path) -> Path:
    return create_archive(build, tree, f"glimpse-{build.version}-linux-{platform.machine()}")


def create_archive(build: Build, tree: Path, name: str) -> Path:
    """Renames `tree` to `name`, and packs it into a tarball of that name."""
    tarball = build.output / f"{name}.tar.gz"
    tree.rename(tree.parent / name)
    options = ["--sort=name", "--owner=root:0", "--group=root:0", "-I", "gzip -1" if build.is_fast else "gzip -9"]
    run("tar", *options, "-cf", tarball, name, cwd=tree.parent)
    return tarball


def install_glance_commands(tree: Path) -> None:
    """Adds Glance's other programs to the image. glance-operator's jobs call them by their paths in /usr/bin."""
    (tree / "usr/bin/glance-manage").symlink_to("../local/bin/glance-manage")
    script = (HERE / "image/replaced-command").read_bytes()
    cache_commands = ("cache-cleaner", "cache-manage", "cache-prefetcher", "cache-pruner")
    for name in (*cache_commands, "control", "replicator", "scrubber", "status"):
        write(tree / f"usr/bin/glance-{name}", script, 0o755)


def build_image(build: Build, tree: Path) -> Path:
    base = build.image_base or tree.parent / "base"
    run(HERE / "image/base.sh", base)
    shutil.rmtree(tree / "usr/lib")
    shutil.rmtree(tree / "usr/share/man")
    for path in (tree / "etc/glimpse").iterdir():
        path.chmod(0o644)
    install_glance_commands(tree)
    for script in IMAGE_SCRIPTS:
        write(tree / "usr/local/bin" / script.removesuffix(".py"), (HERE / "image" / script).read_bytes(), 0o755)
    write(tree / "etc/sudoers.d/kolla", (HERE / "image/sudoers").read_bytes(), 0o440)
    for link in CA_BUNDLE_LINKS:
        (tree / link).parent.mkdir(parents=True, exist_ok=True)
        (tree / link).symlink_to("/etc/ssl/certs/ca-certificates.crt")

    layout = tree.parent / "oci"
    image = f"--image={layout}:{build.version}"
    run("umoci", "init", f"--layout={layout}")
    run("umoci", "new", image)
    for layer in (base, tree):
        run("tar", "--sort=name", "--numeric-owner", "-C", layer, "-cf", tree.parent / "layer.tar", ".")
        run("umoci", "raw", "add-layer", image, tree.parent / "layer.tar")
    settings = [
        f"user={IMAGE_USER}",
        "cmd=kolla_start",
        "env=PATH=/usr/local/bin:/usr/sbin:/usr/bin",
        "workingdir=/var/lib/glimpse",
        "exposedports=9292/tcp",
        "label=org.opencontainers.image.title=Glimpse",
        f"label=org.opencontainers.image.version={build.version}",
        "label=org.opencontainers.image.licenses=Apache-2.0",
    ]
    run("umoci", "config", image, *(f"--config.{setting}" for setting in settings))
    run("umoci", "gc", f"--layout={layout}")
    archive = build.output / f"glimpse-{build.version}-{platform.machine()}.oci.tar"
    run("tar", "--sort=name", "-C", layout, "-cf", archive, "oci-layout", "index.json", "blobs")
    return archive


FORMATS: dict[str, Callable[[Build, Path], Path]] = {
    "deb": build_deb,
    "rpm": build_rpm,
    "tarball": build_tarball,
    "image": build_image,
}


def build_formats(build: Build, files: Path, formats: Iterable[str]) -> list[Path]:
    """Builds each format from its own copy of `files`, which it makes next to that directory."""
    return [FORMATS[name](build, shutil.copytree(files, files.parent / name / "tree")) for name in formats]


def absolute(path: str) -> Path:
    return Path(path).absolute()


def argument_parser(description: str | None) -> argparse.ArgumentParser:
    """Returns a parser for the options that this script shares with release.py."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--binary", type=absolute, required=True, help="the glimpse binary; a stripped copy is packed")
    parser.add_argument("--harness", type=absolute, help="the glimpse-harness binary [default: next to --binary]")
    parser.add_argument("--output", type=absolute, required=True, help="the directory for the packages")
    parser.add_argument("--revision", type=int, default=1, help="the revision of the deb and the rpm")
    parser.add_argument("--maintainer", default="Glimpse maintainers <maintainers@glimpse.invalid>")
    parser.add_argument("--image-base", type=absolute, help="keep the image's Debian packages here, and reuse them")
    parser.add_argument("--fast", action="store_true", help="compress quickly rather than well")
    return parser


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--format", choices=FORMATS, action="append", help="build only this (can be repeated)")
    options = parser.parse_args()
    formats = options.format or list(FORMATS)
    if "image" in formats and os.geteuid() != 0:
        sys.exit("error: building the image needs root; select other formats with --format")

    os.umask(0o022)
    options.output.mkdir(parents=True, exist_ok=True)
    build = Build.from_options(options, options.output)
    with tempfile.TemporaryDirectory(dir=build.output) as directory:
        files = Path(directory, "files")
        install_files(options.binary, files)
        install_harness(options, files)
        print(*build_formats(build, files, dict.fromkeys(formats)), sep="\n")


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
