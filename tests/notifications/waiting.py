"""The rig's wait, with the short interval that keeps hundreds of calls and changes quick."""

from functools import partial

from rig import waiting

until = partial(waiting.until, interval=0.02)
