"""Lets the tests call a module's functions in the host. Starting a process for each step would be too slow there.

Each line on standard input names a function and its arguments. The answer is a line with its result or its traceback.
"""

import importlib
import json
import sys
import traceback

module = importlib.import_module(sys.argv[1])
print("loaded", flush=True)
for line in sys.stdin:
    name, arguments, keywords = json.loads(line)
    try:
        answer = {"result": getattr(module, name)(*arguments, **keywords)}
    except Exception:
        answer = {"error": traceback.format_exc()}
    print(json.dumps(answer), flush=True)
