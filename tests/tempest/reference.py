"""The reference beside nodes: with a configuration like the one that theirs is made of, on their database and stores."""

import glob
import os

import nodes


def configure(work, suite, venv, keystone, url, port):
    """What starts it, and in which environment. The nodes have made the folder and the database."""
    folder = nodes.folder_of(work, suite)
    etc, bindings = os.path.join(folder, "etc"), os.path.join(folder, "bindings")
    for new in (etc, bindings):
        os.makedirs(new)
    with open(os.path.join(etc, "glance-api.conf"), "w") as file:
        file.write(nodes.glance(folder, suite, keystone, url, port, "reference", beside=True) + f"""
[DEFAULT]
log_file = {folder}/reference.log
[database]
connection = {nodes.database("mysql", folder, 1).replace("mysql:", "mysql+pymysql:")}
[wsgi]
python_interpreter = {venv}/bin/python
[oslo_concurrency]
lock_path = {folder}/lock
""")
    with open(os.path.join(venv, "etc/glance/glance-api-paste.ini")) as theirs:
        paste = theirs.read().replace("osprofiler ", "")
    with open(os.path.join(etc, "glance-api-paste.ini"), "w") as file:
        file.write(paste)
    # The package index has no bindings of Ceph. Debian's come with its tools.
    for module in glob.glob("/usr/lib/python3/dist-packages/r[ab]d*.so"):
        os.symlink(module, os.path.join(bindings, os.path.basename(module)))
    command = [os.path.join(venv, "bin", "uwsgi"), "--http", f"127.0.0.1:{port}", "--http-chunked-input", "--http-auto-chunked",
               "--http-raw-body", "--module", "glance.wsgi.api:application", "--master", "--die-on-term", "--processes", "1",
               "--threads", "4", "--lazy-apps", "--need-app", "--buffer-size", "65535", "--add-header", "Connection: close",
               "--virtualenv", venv]
    return command, {"OS_GLANCE_CONFIG_DIR": etc, "PYTHONPATH": bindings}
