"""Makes Envoy reject some valid configuration, as a bug in Rostra or in Envoy would. Put this folder on PYTHONPATH.

The agent's messages to Envoy are damaged wherever they have one of the values below. While the file `$REJECTS_MORE`
exists, that also applies to regular expressions with the word `later`.
"""

import os
import sys

#: By field: the value that is damaged, and its replacement.
DAMAGE = {
    "connect_timeout": ("7.777s", "-1s"),
    "address": ("127.77.77.77", "no address"),
    "key": ("x-rejected", ""),
    "max_request_headers_kb": (77, 99_999),
    "suffix": ("/svc/unmatchable", ""),
}


def damaged(value, field=""):
    if isinstance(value, dict):
        return {name: damaged(item, name) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [damaged(item) for item in value]
    if field == "regex" and ("poison" in value or ("later" in value and os.path.exists(os.environ["REJECTS_MORE"]))):
        return value + "("
    return DAMAGE[field][1] if field in DAMAGE and DAMAGE[field][0] == value else value


if "agent" in sys.orig_argv:
    from google.protobuf import json_format

    def parse(body, message, real=json_format.ParseDict, **options):
        return real(damaged(body), message, **options)

    json_format.ParseDict = parse
