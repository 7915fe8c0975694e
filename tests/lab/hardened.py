"""A lab host that imitates a hardened RHEL 9. It is Debian 12, with the same version of systemd but no SELinux."""

import shutil
from pathlib import Path

from tests.lab import hosts
from tests.lab.checkout import write_files
from tests.support.processes import eventually

PACKAGES = f"{hosts.PACKAGES},firewalld,libnss-myhostname,netbase,sudo,unbound"
#: Ansible logs in as this user, and becomes root with sudo.
USER = "admin"
FILES = {
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nshadow: files\nhosts: files dns myhostname\n",
    "etc/sudoers": f"Defaults secure_path=/sbin:/bin:/usr/sbin:/usr/bin, umask=0077\n{USER} ALL=(ALL) NOPASSWD: ALL\n",
    "etc/sysctl.d/ports.conf": "net.ipv4.ip_local_port_range = 1024 65535\nnet.ipv4.ip_local_reserved_ports = 9090\n",
    "etc/systemd/system/ssh.service.d/lab.conf": "[Service]\nUMask=0077\nExecStartPre=mount -o remount,noexec /tmp\n",
    "etc/unbound/unbound.conf": "include: /etc/unbound/conf.d/*.conf\n",
    # The lab has no way out, so unbound must not try the root servers.
    "etc/unbound/conf.d/lab.conf": "server:\n  do-not-query-address: 128.0.0.0/1\n  do-ip6: no\n",
}
#: firewalld keeps Debian's Python, under another name.
CONVERT = f"""
useradd --create-home --password '*' {USER}
install -D --owner={USER} ~root/.ssh/authorized_keys ~{USER}/.ssh/authorized_keys
mv /usr/bin/python3.11 /usr/libexec/platform-python
sed -i '1s|/usr/bin/python3|/usr/libexec/platform-python|' /usr/sbin/firewalld /usr/bin/firewall-*cmd
ln -sf /opt/python3.9/bin/python3.9 /usr/bin/python3
install -D -m 644 /etc/ssl/certs/ca-certificates.crt /etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem
systemctl status --no-pager unbound
rm -r /usr/bin/dpkg* /usr/bin/apt* /var/lib/dpkg /etc/debian_version /etc/ssl/certs /etc/unbound/unbound.conf.d
"""


def root_tree(cache: Path) -> Path:
    """Return a Debian with firewalld, and with RHEL 9's version of Python from conda-forge. It is built once."""
    tree = hosts.root_tree(cache / "hardened", packages=PACKAGES)
    prefix = tree / "opt/python3.9"
    if not prefix.exists():
        partial = tree / "opt/partial"
        shutil.rmtree(partial, ignore_errors=True)
        create = ("micromamba", "create", "--yes", "--quiet", "--channel=conda-forge", f"--prefix={partial}")
        hosts.run(*create, f"--relocate-prefix=/opt/{prefix.name}", "python=3.9")
        partial.rename(prefix)
    return tree


def add(lab: hosts.Lab, name: str, cache: Path) -> hosts.Host:
    layer = lab.directory / f"{name}-layer"
    write_files(layer, FILES)
    host = lab.add(name, Path(f"{layer}:{root_tree(cache)}"), sets_sysctls=True)
    eventually("firewalld is ready", lambda: host.said("firewall-cmd", "--state"), 60, 1)
    host.said("sh", "-ec", CONVERT)
    return host
