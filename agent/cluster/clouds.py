"""A program that prints the addresses of the cloud instances that have a given tag. `membership/discovery.py` runs it.

Its argument names the cloud provider. It reads the `key=value` settings of the `retry_join` entry from standard input,
as JSON. On failure it prints one line and exits with status 1. That line has only the error's type and code, because
the text of an SDK's error may quote credentials. A failure after some addresses were found is ignored.
"""

import json
import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from rostra.runtime.process import build
from rostra.wire.values.pattern import pattern

REQUEST_S = 10
METADATA_S = 2
#: The number of instances in one response.
PAGE_SIZE = 500
#: The packages of each provider's SDK.
PACKAGES = {"aws": "boto3", "gce": "google-api-python-client", "azure": "azure-identity azure-mgmt-network"}


class Incomplete(Exception):
    """The `retry_join` entry lacks a required setting, such as the region, and the environment does not supply it."""


def how_to_get_sdk(provider: str) -> str:
    """Return the advice for a host that lacks a provider's SDK. A bundle has no pip."""
    if not build.BUNDLE:
        return f"pip install {PACKAGES[provider]}"
    return (
        f"build Rostra with CLOUDS={provider}, and install the package rostra-{provider} or that archive"
        f" (in Ansible, set rostra_clouds: [{provider}])"
    )


def aws(keys: dict[str, str]) -> Iterator[str]:
    import boto3
    from botocore.config import Config
    from botocore.session import get_session
    from botocore.utils import IMDSRegionProvider

    base = get_session()
    credentials = {f"aws_{name}": keys.get(name) for name in ("access_key_id", "secret_access_key", "session_token")}
    session = boto3.Session(botocore_session=base)
    region = keys.get("region") or os.environ.get("AWS_REGION") or session.region_name
    region = region or _aws_region(IMDSRegionProvider(base).provide() or "")
    if not region:
        raise Incomplete("the instance metadata names no region: add region=")
    limits = Config(connect_timeout=REQUEST_S, read_timeout=REQUEST_S, retries={"total_max_attempts": 1})
    ec2 = session.client("ec2", region, endpoint_url=keys.get("endpoint"), config=limits, **credentials)
    filters = [
        {"Name": f"tag:{keys['tag_key']}", "Values": [keys["tag_value"]]},
        {"Name": "instance-state-name", "Values": ["running"]},
    ]
    path = {
        "public_v4": "PublicIpAddress",
        "public_v6": "NetworkInterfaces[].Ipv6Addresses[].Ipv6Address",
    }.get(keys.get("addr_type", ""), "PrivateIpAddress")
    pages = ec2.get_paginator("describe_instances").paginate(Filters=filters, PaginationConfig={"PageSize": PAGE_SIZE})
    yield from pages.search(f"Reservations[].Instances[].{path}")


def _aws_region(zone: str) -> str:
    """Return the region with which a zone's name begins, or "".

    botocore only removes a zone's last letter, which leaves `us-east-1-atl-2` of a Local Zone.
    """
    found = re.match("[a-z-]+[0-9]+", zone)
    return found[0] if found else ""


def gce(keys: dict[str, str]) -> Iterator[str]:
    import google.auth
    from google.oauth2.service_account import Credentials
    from googleapiclient.discovery import build
    from googleapiclient.errors import HttpError

    scopes = ["https://www.googleapis.com/auth/compute.readonly"]
    credentials: Any
    if path := keys.get("credentials_file"):
        credentials = Credentials.from_service_account_file(path, scopes=scopes)
        project = credentials.project_id
    else:
        credentials, project = google.auth.default(scopes)
    projects = [keys["project_name"]] if "project_name" in keys else [project, _gce_host_project()]
    if not any(projects):
        raise Incomplete("the credentials name no project: add project_name=")
    options = {"api_endpoint": keys.get("endpoint")}
    compute = build("compute", "v1", credentials=credentials, client_options=options, static_discovery=True)
    failure = None
    for project in filter(None, dict.fromkeys(projects)):
        try:
            yield from _gce_addresses(compute.instances(), project, keys)
        except HttpError as error:
            failure = failure or error
    if failure:
        raise failure


def _gce_host_project() -> str:
    """Return the project in which this host runs, or "" outside GCE."""
    from rostra.runtime.clients.http_client import Unreachable, fetch

    host = os.environ.get("GCE_METADATA_HOST", "metadata.google.internal")
    url = f"http://{host}/computeMetadata/v1/project/project-id"
    with suppress(Unreachable):
        response = fetch(url, "", {"Metadata-Flavor": "Google"}, timeout_s=METADATA_S)
        return response.body.decode() if response.status == 200 else ""
    return ""


def _gce_addresses(instances: Any, project: str, keys: dict[str, str]) -> Iterator[str]:
    from googleapiclient.errors import HttpError

    def is_selected(instance: dict[str, Any]) -> bool:
        has_tag = "tag_value" not in keys or keys["tag_value"] in instance.get("tags", {}).get("items", ())
        return has_tag and instance.get("labels", {}).get(keys.get("label_key")) == keys.get("label_value")

    def addresses(expression: str | None) -> Iterator[str]:
        request = instances.aggregatedList(project=project, filter=expression, maxResults=PAGE_SIZE)
        request.uri += "&returnPartialSuccess=true"  # not every version of the SDK takes it as an argument
        while request is not None:
            page = request.execute()
            for zone, listed in page.get("items", {}).items():
                if not is_wanted_zone(zone.removeprefix("zones/")):
                    continue
                for instance in filter(is_selected, listed.get("instances", ())):
                    yield from (interface.get("networkIP") for interface in instance.get("networkInterfaces", ())[:1])
            request = instances.aggregatedList_next(request, page)

    is_wanted_zone = pattern(f"^(?:{keys.get('zone_pattern', '.*')})$")
    terms = {"tag_value": '(tags.items:"{tag_value}")', "label_key": '(labels.{label_key}="{label_value}")'}
    try:
        yield from addresses(" AND ".join(term.format_map(keys) for key, term in terms.items() if key in keys))
    except HttpError as error:
        if error.status_code != 400:  # Google does not document filters on tags, and has refused them at times
            raise
        yield from addresses(None)


def azure(keys: dict[str, str]) -> Iterator[str]:
    from azure.identity import ClientSecretCredential, DefaultAzureCredential
    from azure.mgmt.network import NetworkManagementClient

    def given(key: str, variable: str) -> str:
        return keys.get(key) or os.environ.get(variable, "")

    if not (subscription := given("subscription_id", "ARM_SUBSCRIPTION_ID")):
        raise Incomplete("add subscription_id=, or set ARM_SUBSCRIPTION_ID")
    tenant = given("tenant_id", "ARM_TENANT_ID")
    client = given("client_id", "ARM_CLIENT_ID")
    secret = given("secret_access_key", "ARM_CLIENT_SECRET")
    credential: Any
    if tenant and client and secret:
        credential = ClientSecretCredential(tenant, client, secret, disable_instance_discovery=True)
    else:
        credential = DefaultAzureCredential(**({"managed_identity_client_id": client} if client else {}))
    endpoint = keys.get("endpoint", "https://management.azure.com").rstrip("/")
    network = NetworkManagementClient(
        credential, subscription, base_url=endpoint, credential_scopes=[f"{endpoint}/.default"], retry_total=0
    ).network_interfaces
    found: Iterable[Any]
    if "vm_scale_set" in keys:
        found = network.list_virtual_machine_scale_set_network_interfaces(keys["resource_group"], keys["vm_scale_set"])
    else:
        found = (one for one in network.list_all() if (one.tags or {}).get(keys["tag_name"]) == keys["tag_value"])
    for interface in found:
        yield from (configuration.private_ip_address for configuration in interface.ip_configurations or ())


@contextmanager
def host_cas_for_sdks() -> Iterator[None]:
    """Make the SDKs trust the host's CAs, unless their own settings name others. Without any, they keep certifi's."""
    from rostra.runtime.clients.client_tls import host_certificates
    from rostra.runtime.parsing.inputs import in_memory

    certificates = host_certificates()
    with in_memory(certificates) as path:
        if certificates:
            # An SDK may run a program for its credentials, which inherits the variables but not the descriptor.
            shared = path.replace("self", os.readlink("/proc/self"))
            os.environ.setdefault("HTTPLIB2_CA_CERTS", shared)
            if "CURL_CA_BUNDLE" not in os.environ:
                os.environ.setdefault("REQUESTS_CA_BUNDLE", shared)  # botocore reads it too
        yield


def _reason(provider: str, error: Exception) -> str:
    if isinstance(error, Incomplete):
        return str(error)
    if isinstance(error, ImportError):
        return f"the cloud's SDK is not installed: {how_to_get_sdk(provider)}"
    if isinstance(error, OSError) and error.errno and error.errno > 0:
        return f"{type(error).__name__}: {os.strerror(error.errno)}"
    response = getattr(error, "response", None)
    code = response.get("Error", {}).get("Code") if isinstance(response, dict) else getattr(error, "status_code", None)
    return type(error).__name__ + (f" ({code})" if code and re.fullmatch(r"[A-Za-z.]{1,64}|\d{3}", str(code)) else "")


def main() -> int:
    provider = sys.argv[1]
    keys = {key: value for key, value in json.load(sys.stdin).items() if value}
    addresses: list[str] = []
    try:
        with host_cas_for_sdks():
            addresses.extend(filter(None, {"aws": aws, "gce": gce, "azure": azure}[provider](keys)))
    except Exception as e:  # each SDK has many types of its own
        if not addresses:
            print(_reason(provider, e))
            return 1
    print("\n".join(addresses))
    return 0


if __name__ == "__main__":
    sys.exit(main())
