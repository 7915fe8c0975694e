"""A DNS client on dnslib, so that tests of DNS need no `dig`."""

import socket

from dnslib import EDNS0, DNSRecord


def query(host: str, port: int, name: str, record_type: str = "A", *, tcp: bool = False) -> DNSRecord:
    """Return the response to a query with EDNS, repeated over TCP if it is truncated. Raises OSError."""
    request = DNSRecord.question(name, record_type)
    request.add_ar(EDNS0(udp_len=1232))
    response = DNSRecord.parse(_exchange(host, port, request.pack(), tcp))
    return query(host, port, name, record_type, tcp=True) if response.header.tc and not tcp else response


def records(host: str, port: int, *question: str, tcp: bool = False) -> list[str]:
    """Return the sorted answers as `dig +short` prints them, or none if the server does not respond."""
    try:
        return sorted(record.rdata.toZone() for record in query(host, port, *question, tcp=tcp).rr)
    except OSError:
        return []


def _exchange(host: str, port: int, packet: bytes, tcp: bool) -> bytes:
    """Unlike dnslib's own `send`, this notices a closed port or connection at once."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as client:
        client.settimeout(10)
        client.connect((host, port))
        if not tcp:
            client.send(packet)
            return client.recv(65535)
        client.sendall(len(packet).to_bytes(2) + packet)
        with client.makefile("rb") as stream:
            if response := stream.read(int.from_bytes(stream.read(2))):
                return response
    raise ConnectionResetError("the server closed the connection")
