---
# What `rostra dns setup` writes for each resolver. They are removed without it: it may be gone by then.
rostra_dns_files:
  dnsmasq: [/etc/dnsmasq.d/rostra.conf]
  unbound: [/etc/unbound/unbound.conf.d/rostra.conf, /etc/unbound/conf.d/rostra.conf]
  systemd-resolved: [/etc/systemd/resolved.conf.d/rostra.conf, /etc/dnssec-trust-anchors.d/rostra.negative]
