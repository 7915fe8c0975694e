---
argument_specs:
  main:
    short_description: Exchanges the proxies of a host for those of the installed version
    description:
      - C(site.yml) runs them and C(upgrade.yml) exchanges them. This is for a host whose proxies alone shall begin anew.
      - New ones take over the ports; connections through the old ones go on.
      - It installs C(rostra_envoy_package) first, where that is set.
