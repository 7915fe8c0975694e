"""Generate `envoy_api.bin`, the compressed protobuf descriptors of Envoy's API, or check that it is current.

    make envoy-api          regenerate the file from the xds-protos version in constraints.txt
    make check-envoy-api    exit with status 1 if the committed file differs (CI runs this)

xds-protos overwrites modules of other packages, so these targets unpack it under build/ instead of installing it.
All extensions are included, because an escape hatch may name any of them.
"""

import argparse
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
for part in ("envoy/service/discovery", "envoy/config", "envoy/extensions", "envoy/type", "xds/type"):
    for path in sorted(root.glob(f"{part}/**/v3/*_pb2.py")):
        add(importlib.import_module(".".join(path.relative_to(root).with_suffix("").parts)).DESCRIPTOR)
whole = descriptor_pb2.FileDescriptorSet(file=files.values()).SerializeToString(deterministic=True)

parser = argparse.ArgumentParser(description="Generate or check the descriptors of Envoy's API.")
parser.add_argument("file", type=Path)
parser.add_argument("--check", action="store_true", help="compare the file instead of writing it")
arguments = parser.parse_args()
if not arguments.check:
    arguments.file.write_bytes(zlib.compress(whole, 9))
else:
    # Compare after decompression: zlib and zlib-ng compress the same input to different bytes.
    stream = zlib.decompressobj()
    if stream.decompress(arguments.file.read_bytes()) != whole or not stream.eof or stream.unused_data:
        sys.exit(f"{arguments.file} differs from the descriptors in xds-protos: run `make envoy-api`")
print(f"{len(files)} files, {len(whole)} bytes")
