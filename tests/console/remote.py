"""Opens a node's console from another address. `run.py` starts it in a network namespace of its own.

remote.py BINARY DIRECTORY
"""

import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import samples
from browser import running_browser
from cloud import Server

# The node listens on all addresses, so it takes only a loopback address for its own machine's.
ADDRESS = "192.0.2.1"


def main(binary: Path, directory: Path) -> None:
    if subprocess.check_output(["ip", "link", "show", "up"]):
        sys.exit("this needs a new network namespace; use `run.py --suite remote`")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "address", "add", f"{ADDRESS}/32", "dev", "lo"], check=True)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
        node = Server(binary, folder / "node-1", {}, admin_host="0.0.0.0")
        admin_port = node.admin_port
        node.console = f"http://{ADDRESS}:{admin_port}/console/"
        stack.callback(node.kill)
        node.start()
        node.wait_until_ready()
        image = samples.create(node, "seen-from-afar", 1)

        browser = stack.enter_context(running_browser(folder / "profile", directory / "screenshots"))
        browser.open(node, "overview", "Reads, changes and uploads work.")
        browser.open(node, "images", "Admin token required")
        browser.unlock(node)
        for page, expected in [("images", "seen-from-afar"), (f"image?id={image}", "healthy"), ("usage", "By kind")]:
            browser.open(node, page, expected)
        advice = ["Checks run only from the machine of node-1.", f"ssh -L {admin_port}:127.0.0.1:{admin_port}"]
        browser.open(node, "doctor", *advice)
        assert "OK" not in browser.texts(".badge")
        browser.screenshot("remote-doctor")
        browser.driver.get("about:blank")
        browser.check_logs(allow_failed_requests=True)

        # A port that is forwarded as the page advises reaches the node from its loopback address.
        node.console = f"http://localhost:{admin_port}/console/"
        browser.unlock(node)
        browser.open(node, "doctor", "OK")
    print("ok the console from another machine", flush=True)


if __name__ == "__main__":
    main(*(Path(argument).resolve() for argument in sys.argv[1:]))
