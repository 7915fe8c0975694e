---
argument_specs:
  main:
    short_description: Replaces a host's proxies with the installed version
    description:
      - C(site.yml) starts the proxies and C(upgrade.yml) replaces them. Use this role to restart only the proxies.
      - The new proxies take over the ports, and open connections continue through the old ones.
      - It installs C(rostra_envoy_package) first, if that is set.
