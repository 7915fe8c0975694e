#!/usr/bin/python
"""Open Rostra's ports in firewalld, and close those that it no longer needs."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_firewalld
short_description: Open Rostra's ports in firewalld
version_added: 0.5.0
description:
  - Internal to the role C(rostra).
  - It changes the runtime and the permanent configuration. It never reloads firewalld, which would discard the runtime
    rules of other programs.
author:
  - The authors of Rostra (@rostra)
options:
  ports:
    description: TCP ports and ranges. An empty list closes all that the module has opened, and deletes O(record).
    type: list
    elements: str
    required: true
  record:
    description: The file that lists the ports that the module has opened. It closes no others.
    type: path
    required: true
  zone:
    description: The zone. By default it is that of the interface with O(address), or else the default zone.
    type: str
  address:
    description: The IP address on which Rostra listens.
    type: str
    default: 127.0.0.1
"""

EXAMPLES = r"""
- name: Open the ports of a client agent
  rostra.rostra.rostra_firewalld:
    ports: ["8301", 21000-21255]
    address: 10.0.0.21
    record: /etc/rostra.d/firewalld.ports
"""

from pathlib import Path

from ansible.module_utils.basic import AnsibleModule


def firewall(module: AnsibleModule, *words: str) -> str:
    return module.run_command(["firewall-cmd", *words], check_rc=True)[1].strip()


def zone_of(module: AnsibleModule) -> str:
    if module.params["zone"]:
        return module.params["zone"]
    show = [module.get_bin_path("ip", required=True), "-oneline", "address", "show", "to", module.params["address"]]
    for line in module.run_command(show, check_rc=True)[1].splitlines():
        status, zone = module.run_command(["firewall-cmd", f"--get-zone-of-interface={line.split()[1]}"])[:2]
        if status == 0:
            return zone.strip()
    return firewall(module, "--get-default-zone")


def expand(ports: str) -> set[int]:
    """Return the numbers in a text such as `8300-8301/tcp`."""
    ends = ports.split("/")[0].split("-")
    return set(range(int(ends[0]), int(ends[-1]) + 1))


def ranges(ports: set[int]) -> list[str]:
    """Return the numbers as firewalld writes them."""
    firsts = sorted(port for port in ports if port - 1 not in ports)
    lasts = sorted(port for port in ports if port + 1 not in ports)
    return [f"{first}/tcp" if first == lasts[n] else f"{first}-{lasts[n]}/tcp" for n, first in enumerate(firsts)]


def open_ports(module: AnsibleModule, *scope: str) -> set[int]:
    listed = firewall(module, *scope, "--list-ports").split()
    return {port for one in listed if one.endswith("/tcp") for port in expand(one)}


def change(module: AnsibleModule, verb: str, ports: set[int], *scope: str) -> bool:
    if ports and not module.check_mode:
        firewall(module, *scope, *(f"--{verb}-port={one}" for one in ranges(ports)))
    return bool(ports)


def load(record: Path) -> tuple[str, set[int]]:
    """Return the zone and the ports that earlier runs have opened."""
    words = record.read_text(encoding="utf-8").split() if record.exists() else []
    return "".join(words[:1]), {port for word in words[1:] for port in expand(word)}


def main() -> None:
    options = {
        "ports": {"type": "list", "elements": "str", "required": True},
        "record": {"type": "path", "required": True},
        "zone": {"type": "str"},
        "address": {"type": "str", "default": "127.0.0.1"},
    }
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    record = Path(module.params["record"])
    wanted = {port for one in module.params["ports"] for port in expand(one)}
    previous_zone, opened = load(record)
    if opened and not wanted and module.run_command(["systemctl", "is-active", "firewalld.service"])[0]:
        module.warn(f"firewalld is not running: remove {' '.join(ranges(opened))} from its zone {previous_zone}")
        module.exit_json(changed=False)
    zone = zone_of(module) if wanted else previous_zone
    scope = f"--zone={zone}"
    # This fails for an unknown zone, before any port is closed.
    missing = wanted - open_ports(module, scope, "--permanent") if wanted else set()
    unused = opened - wanted if zone == previous_zone else opened
    changed = change(module, "remove", unused, f"--zone={previous_zone}")
    change(module, "remove", unused, f"--zone={previous_zone}", "--permanent")
    if wanted:
        if not module.check_mode:  # first, so that an interrupted run leaves no port unrecorded
            record.write_text(" ".join([zone, *ranges((opened - unused) | missing)]) + "\n", encoding="utf-8")
        changed |= change(module, "add", missing, scope, "--permanent")
        changed |= change(module, "add", wanted - open_ports(module, scope), scope)
    elif record.exists() and not module.check_mode:
        record.unlink()
    module.exit_json(changed=changed)


if __name__ == "__main__":
    main()
