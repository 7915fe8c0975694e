"""The search for bypassing connections, with the kernel's connection tracker in a network namespace."""

import shutil
import socket
import struct
import subprocess

import pytest

from rostra.cli.firewall import kernel_sockets
from rostra.cli.firewall.redirect_bypass import bypassing
from rostra.cli.firewall.redirect_rules import Redirect, ruleset
from tests.programs.isolation import isolated_network
from tests.support.processes import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.netns, pytest.mark.skipif(not shutil.which("nft"), reason="needs nft")]

#: On the namespace's own network. No host has it.
DESTINATION = ("10.213.0.2", 80)
TCP_REPAIR = 19
TCP_REPAIR_QUEUE = 20
TCP_QUEUE_SEQ = 21
SEND_QUEUE = 2
RST = 4


def next_sequence_number(connection):
    connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
    connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR_QUEUE, SEND_QUEUE)
    number = connection.getsockopt(socket.IPPROTO_TCP, TCP_QUEUE_SEQ)
    connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, -1)
    return number % 2**32


def send_stray_reset(client):
    """Send a reset that the tracker accepts, and that no socket does, because its checksum is wrong."""
    ports = client.getsockname()[1], DESTINATION[1]
    segment = struct.pack("!HHIIBBHHH", *ports, next_sequence_number(client), 0, 5 << 4, RST, 0, 0, 0)
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        raw.sendto(segment, (DESTINATION[0], 0))


def has_entry_ended(client):
    local, remote = (kernel_sockets.parse_end("{}:{}".format(*end)) for end in (client.getsockname(), DESTINATION))
    wanted = kernel_sockets._direction(kernel_sockets._ORIGINAL, local, remote)
    return kernel_sockets._has_ended(kernel_sockets._conntrack(kernel_sockets._CONNTRACK_GET, local, wanted))


def test_redirected_connection_does_not_bypass_after_a_stray_reset():
    with isolated_network(), socket.create_server(("127.0.0.1", 0)) as proxy:
        how = Redirect(proxy.getsockname()[1], 1, 0, [], ["4242"], [], [], [])
        subprocess.run(["nft", "-f", "-"], input=ruleset(how, 0).encode(), check=True)
        with socket.create_connection(DESTINATION, 60) as client, proxy.accept()[0] as accepted:
            send_stray_reset(client)
            eventually("the tracker takes it for closed", lambda: has_entry_ended(client))

            assert list(bypassing(how)) == []

            client.sendall(b"open")
            assert accepted.recv(4) == b"open"
