"""The `-from` flags of `rostra migrate`, which say how to reach Consul."""

from rostra.cli.api import Client, parse_address
from rostra.cli.command import Call, Flag
from rostra.cli.errors import Failed
from rostra.runtime.clients.client_settings import read_token_file
from rostra.runtime.migration.front import RELAY_HEADER


def source_client(call: Call) -> Client:
    """Create the client for Consul from the -from flags only, because the environment variables are for Rostra."""
    if not call["from"]:
        raise Failed("-from is missing: give the address of a Consul agent, such as http://127.0.0.1:8500")
    tls = {name: call[f"from-{flag}"] or "" for name, flag in _TLS.items()}
    token = read_token_file(call["from-token-file"]) if call["from-token-file"] else ""
    tls |= {"ca_path": "", "server_name": "", "verify": ""}
    hint = "give Consul's token with -from-token-file"
    client = Client(parse_address(call["from"]), token=token, tls=tls, token_hint=hint)
    client.address_hint = "-from"
    client.headers[RELAY_HEADER] = "consul"  # the host may be fronted
    return client


_TLS = {"ca_file": "ca-file", "cert": "client-cert", "key": "client-key"}
FROM_FLAGS = (
    Flag("from", "Address of a Consul agent: HOST:PORT, http://HOST:PORT, https://HOST:PORT or unix://PATH. Required."),
    Flag("from-token-file", "File that holds a Consul ACL token."),
    Flag("from-ca-file", "File of CA certificates to trust for Consul's HTTPS API."),
    Flag("from-client-cert", "Client certificate file for Consul's HTTPS API."),
    Flag("from-client-key", "Private key file of that certificate."),
)
FROM_CONFIG = Flag(
    "from-config", "Configuration file or directory of Consul's agent. Repeatable. Default: /etc/consul.d.", "texts"
)
