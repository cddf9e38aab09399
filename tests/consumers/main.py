"""Runs real programs against two nodes behind a real HAProxy and Keystone, with images in Ceph.

Use the Python of an environment that has the programs (`ops/xtask/src/consumers.rs` lists them), and set the
variables of `tests/servers/ceph.sh`. Each `test_*.py` runs in a process of its own, because Nova, Cinder and Ironic
share oslo.config's global state. The logs stay in the work directory until the next run.
"""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from xml.etree import ElementTree

import deployment

HERE = Path(__file__).resolve().parent
PROGRAMS = sorted(path.stem.removeprefix("test_") for path in HERE.glob("test_*.py"))
PROGRAM_TIMEOUT_SECONDS = 900


def ceph_bindings(work):
    """Returns a directory with Debian's `rados` and `rbd` modules, which the Python package index does not have."""
    folder = work / "bindings"
    folder.mkdir()
    for name in ("rados", "rbd"):
        pattern = f"{name}.{sys.implementation.cache_tag}-*.so"
        found = list(Path("/usr/lib/python3/dist-packages").glob(pattern))
        if not found:
            sys.exit(f"there is no {pattern}: install python3-rbd, and use Debian's version of Python")
        (folder / found[0].name).symlink_to(found[0])
    return folder


def run_tests(program, work, environment):
    """Returns whether the program's tests passed, and a line for the summary. A skipped test counts as a failure."""
    report = work / f"{program}.xml"
    command = [sys.executable, "-m", "pytest", HERE / f"test_{program}.py", "-v", "--tb=short", "--disable-warnings"]
    command += [
        "-p",
        "no:cacheprovider",
        f"--rootdir={HERE}",
        f"--junitxml={report}",
        f"--basetemp={work / 'tmp' / program}",
    ]
    try:
        status = subprocess.run(command, env=environment, cwd=work, timeout=PROGRAM_TIMEOUT_SECONDS).returncode
    except subprocess.TimeoutExpired:
        return False, f"FAILED: not finished after {PROGRAM_TIMEOUT_SECONDS} s"
    cases = list(ElementTree.parse(report).iter("testcase")) if report.exists() else []
    failed = [case.get("name") for case in cases if any(child.tag in ("failure", "error", "skipped") for child in case)]
    if status != 0 or failed or not cases:
        return False, f"FAILED: {', '.join(failed) or f'pytest ended with {status}'}"
    return True, f"{len(cases)} passed"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", type=Path, required=True, help="the glimpse binary")
    parser.add_argument("--keystone", type=Path, required=True, help="a Python that has keystone and waitress")
    parser.add_argument("--conda", type=Path, required=True, help="a prefix with MySQL, OpenTofu and its provider")
    parser.add_argument("--automation", type=Path, required=True, help="a venv with Ansible and the image manager")
    parser.add_argument("--work", type=Path, required=True, help="its subdirectory `run` is replaced")
    parser.add_argument("--registry", choices=("mysql", "replicated"), default="mysql")
    parser.add_argument("--only", action="append", choices=PROGRAMS, help="run only this program (can be repeated)")
    options = parser.parse_args()
    for name in ("node", "keystone", "conda", "automation", "work"):
        setattr(options, name, getattr(options, name).absolute())
    work = options.work / "run"
    shutil.rmtree(work, ignore_errors=True)
    (work / "tmp").mkdir(parents=True)

    # A developer's own clouds, proxies and settings must not reach the programs.
    for name in list(os.environ):
        if name.upper().startswith(("OS_", "GLIMPSE_", "TF_", "ANSIBLE_", "PYTEST_", "XDG_")):
            del os.environ[name]
    os.environ.update(HOME=str(work), no_proxy="*", NO_PROXY="*", LC_ALL="C.UTF-8", PYTHONDONTWRITEBYTECODE="1")
    # Debian puts haproxy there.
    os.environ["PATH"] += ":/usr/sbin"
    environment = os.environ | {"PYTHONPATH": str(ceph_bindings(work)), "CONSUMERS_CLOUD": str(work / "cloud.json")}

    results = dict.fromkeys(PROGRAMS, (True, "NOT RUN"))
    with contextlib.ExitStack() as stack:
        (work / "cloud.json").write_text(json.dumps(deployment.start(stack, work, options)))
        for program in options.only or PROGRAMS:
            if program == "mysql" and options.registry != "mysql":
                continue
            start = time.monotonic()
            passed, text = run_tests(program, work, environment)
            results[program] = passed, f"{text} ({time.monotonic() - start:.0f} s)"
    print(f"\nregistry: {options.registry}; logs: {work}")
    for program, (_, text) in results.items():
        print(f"{program:<14} {text}")
    sys.exit(not all(passed for passed, _ in results.values()))


if __name__ == "__main__":
    main()
