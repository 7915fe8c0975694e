"""Makes agent/xds/envoy_api.bin: the descriptors of Envoy's API, compressed.

    pip install --no-deps --target build/xds xds-protos==1.85.0
    PYTHONPATH=build/xds python deploy/packages/envoy_api.py agent/xds/envoy_api.bin

That package overwrites modules of others, so it is never installed. Escape hatches may name any extension: all are in.
"""

import importlib
import sys
import zlib
from pathlib import Path

import envoy
from google.protobuf import descriptor_pb2

files: dict[str, descriptor_pb2.FileDescriptorProto] = {}


def add(descriptor) -> None:
    if descriptor.name not in files:
        for dependency in descriptor.dependencies:
            add(dependency)
        files[descriptor.name] = descriptor_pb2.FileDescriptorProto.FromString(descriptor.serialized_pb)


root = Path(envoy.__file__).parents[1]
for part in ("envoy/service/discovery", "envoy/config", "envoy/extensions", "xds/type"):
    for path in sorted(root.glob(f"{part}/**/v3/*_pb2.py")):
        add(importlib.import_module(".".join(path.relative_to(root).with_suffix("").parts)).DESCRIPTOR)
whole = descriptor_pb2.FileDescriptorSet(file=files.values()).SerializeToString(deterministic=True)
Path(sys.argv[1]).write_bytes(zlib.compress(whole, 9))
print(f"{len(files)} files, {len(whole)} bytes")
