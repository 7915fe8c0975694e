"""Encode xDS resources and ADS messages as protobuf, using a private descriptor pool.

The descriptors are in `envoy_api.bin`, which deploy/packages/envoy_api.py generates. Loading them takes a tenth of a
second, so import this module in a thread rather than on the event loop.
"""

import secrets
import zlib
from hashlib import blake2b
from importlib.resources import files
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory

from rostra.agent.proxies.xds import fallbacks, rejected_parts
from rostra.agent.proxies.xds.session import Asked, Encoded, Update
from rostra.agent.proxies.xds.shapes import CLUSTERS, ENDPOINTS, EXTENSIONS, JWT_SUFFIX, LISTENERS, ROUTES, SECRETS, Key
from rostra.mesh.fields import Json

_POOL = descriptor_pool.DescriptorPool()
_API = zlib.decompress(files(__package__).joinpath("envoy_api.bin").read_bytes())
for _file in descriptor_pb2.FileDescriptorSet.FromString(_API).file:
    _POOL.Add(_file)


def _message(name: str) -> Any:
    return message_factory.GetMessageClass(_POOL.FindMessageTypeByName(f"envoy.{name}"))


_MESSAGES = {
    SECRETS: _message("extensions.transport_sockets.tls.v3.Secret"),
    EXTENSIONS: _message("config.core.v3.TypedExtensionConfig"),
    CLUSTERS: _message("config.cluster.v3.Cluster"),
    ENDPOINTS: _message("config.endpoint.v3.ClusterLoadAssignment"),
    LISTENERS: _message("config.listener.v3.Listener"),
    ROUTES: _message("config.route.v3.RouteConfiguration"),
}
_JWT_FILTER = _message("extensions.filters.http.jwt_authn.v3.JwtAuthentication")
_URLS = {kind: f"type.googleapis.com/{message.DESCRIPTOR.full_name}" for kind, message in _MESSAGES.items()}
_KINDS = {url: kind for kind, url in _URLS.items()}
#: The message classes, keyed by whether the stream is incremental.
REQUEST, RESPONSE = (
    {is_delta: _message(f"service.discovery.v3.{'Delta' * is_delta}Discovery{what}") for is_delta in (False, True)}
    for what in ("Request", "Response")
)


def encode(kind: str, body: Json) -> Encoded:
    """Encode a resource. Raises ValueError, which names the field that Envoy's API lacks."""
    try:
        message = json_format.ParseDict(body, _MESSAGES[kind](), descriptor_pool=_POOL)
    except (json_format.Error, TypeError, KeyError) as error:
        raise ValueError(str(error).partition("\n")[0].rpartition(" field: ")[2]) from None
    is_jwt_filter = kind == EXTENSIONS and body["name"].endswith(JWT_SUFFIX)
    flags = "tls_certificate" in body, is_jwt_filter, "validation_context" in body
    encoded = Encoded(_version(body), message.SerializeToString(), *flags, body=body)
    return encoded.protecting(fallbacks.digest(body))


def encode_or_reject(key: Key, body: Json) -> Encoded:
    """Encode a resource. If that fails, return a version that Envoy rejects, so that it gets the usual fallback.

    Raises ValueError for the kinds that have no such version.
    """
    try:
        return encode(key[0], body)
    except ValueError as error:
        if (rejected := rejected_parts.probe(key)) is None:
            raise
        encoded = encode(key[0], rejected)._replace(version=_version(body), body=body, encoding_error=str(error)[:500])
        return encoded.protecting(fallbacks.digest(body))


def _version(body: Json) -> str:
    # Hash the dict, because bytes inside a protobuf Any have no fixed order and a version must survive agent restarts.
    return blake2b(repr(body).encode(), digest_size=8).hexdigest()


def asked(request: Any, is_delta: bool) -> Asked:
    """Decode a discovery request. Its `kind` is "" if it asks for an unsupported resource type."""
    error = (request.error_detail.message or "no reason") if request.HasField("error_detail") else ""
    found = Asked(_KINDS.get(request.type_url, ""), request.response_nonce, error)
    if not is_delta:
        return found._replace(names=tuple(request.resource_names))
    names = tuple(request.resource_names_subscribe)
    dropped = tuple(request.resource_names_unsubscribe)
    return found._replace(names=names, dropped=dropped, has=dict(request.initial_resource_versions))


def response(update: Update, is_delta: bool) -> object:
    url = _URLS[update.kind]
    packed = {name: {"type_url": url, "value": _payload(one)} for name, one in update.resources.items()}
    if not is_delta:
        return RESPONSE[False](type_url=url, nonce=update.nonce, version_info=update.nonce, resources=packed.values())
    named = [{"name": name, "version": one.version, "resource": packed[name]} for name, one in update.resources.items()]
    return RESPONSE[True](type_url=url, nonce=update.nonce, resources=named, removed_resources=update.removed)


def _payload(resource: Encoded) -> bytes:
    """Return the bytes to send for a resource. A certificate gets a random password, so its bytes differ each time.

    Envoy remembers the hash of a secret even if it rejects the secret. If the same bytes were resent, Envoy would
    acknowledge them without loading them: the error would be hidden, and the certificate's files never reread. Envoy
    ignores the password, because the key is not encrypted. The same holds for a JWT filter, which gets a random
    requirement that no route selects, and for a validation context, which gets a random name in a field that only gRPC
    reads.
    """
    if resource.is_jwt_filter:
        extension = _MESSAGES[EXTENSIONS].FromString(resource.data)
        extension.typed_config.value += _JWT_FILTER(requirement_map={secrets.token_hex(8): {}}).SerializeToString()
        return bytes(extension.SerializeToString())
    if resource.is_validation_context:
        ignored = {"ca_certificate_provider_instance": {"instance_name": secrets.token_hex(8)}}
        unique = _MESSAGES[SECRETS](validation_context=ignored)
    elif resource.is_certificate:
        unique = _MESSAGES[SECRETS](tls_certificate={"password": {"inline_string": secrets.token_hex(8)}})
    else:
        return resource.data
    return resource.data + bytes(unique.SerializeToString())  # protobuf merges concatenated messages
