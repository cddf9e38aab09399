"""Downloads and verifies an image with ironic-python-agent's code, to the file `$TMPDIR/ID`.

The argument is the agent's `image_info` as JSON. The agent needs its own process, because it shares oslo.config's
global state with Ironic.
"""

import json
import sys

from ironic_python_agent import config

config.populate_config()
config.CONF([], default_config_files=[], default_config_dirs=[])
config.CONF.set_override("image_download_connection_retry_interval", 0)

from ironic_python_agent.extensions import standby  # noqa: E402

standby._download_image(json.loads(sys.argv[1]))
