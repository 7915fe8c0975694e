"""Find the transparent proxies' redirects that are confirmed on this host, and those that are in force."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

UNIT_DIR = Path("/etc/systemd/system")
WANTS = "multi-user.target.wants"


def confirmed_tables(unit_dir: Path = UNIT_DIR) -> list[str]:
    """Return the names of the nftables tables that an enabled unit loads."""
    links = sorted(unit_dir.glob(f"{WANTS}/rostra-redirect-*.service"))
    return [link.stem.replace("-", "_") for link in links if link.exists()]


def loaded_rules(table: str) -> list[Any]:
    """Describe a table without its trial rules. Return [] if it redirects nothing. Raises OSError.

    The description changes if the table is deleted and loaded again, but not when a trial begins.
    """
    listed = listed_table(table)
    rules = [(one["rule"]["chain"], one["rule"]["expr"]) for one in listed if "rule" in one]
    chains = {"output", "prerouting", "confirmed_output", "confirmed_prerouting"}
    if not chains <= {chain for chain, _ in rules}:
        return []
    return [one for one in listed if "table" in one] + [rule for rule in rules if rule[0] in chains]


def listed_table(table: str) -> list[Any]:
    """Return the objects of an `inet` table, or [] if it does not exist. Raises OSError."""
    words = ["nft", "--json", "--terse", "list", "table", "inet", table]
    environment = {"PATH": os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])}
    done = subprocess.run(words, env=environment, capture_output=True, text=True)
    if done.returncode and "No such file" not in done.stderr:
        raise OSError(
            "nft cannot list the rules" + ("; run this as root" if os.geteuid() else f": {done.stderr[:200]}")
        )
    try:
        return [] if done.returncode else json.loads(done.stdout)["nftables"]
    except ValueError:  # some versions of nft cannot print the flags of a dormant table
        return []
