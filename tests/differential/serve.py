"""The reference service for tests that are not Python's: prints its URL, and serves until standard input ends.

    serve.py VENV FOLDER CONFIGURATION [anonymous]

CONFIGURATION is text that goes after that of `servers.py`, and so counts more. With `anonymous` everybody is an admin.
"""

import glob
import os
import sys

import servers


def main(venv, folder, configuration, mode=""):
    # The package index has no bindings of Ceph. Debian's come with its tools; nothing else of Debian's is to be seen.
    os.environ["PYTHONPATH"] = bindings = servers.fresh(os.path.join(folder, "bindings"))
    for name in ("rados", "rbd"):
        for module in glob.glob(f"/usr/lib/python3/dist-packages/{name}.*.so"):
            os.symlink(module, os.path.join(bindings, os.path.basename(module)))
    service = servers.reference(os.path.join(folder, "reference"), venv, {}, mode == "anonymous", more=configuration)
    try:
        print(service.url, flush=True)
        sys.stdin.read()
    finally:
        service.stop()
        # Its answers do not say why it failed.
        with open(os.path.join(service.folder, "reference.log"), errors="replace") as log:
            sys.stderr.writelines([line for line in log if " ERROR glance.common.wsgi " in line][-60:])


if __name__ == "__main__":
    main(*sys.argv[1:])
