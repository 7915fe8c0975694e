namespace: rostra
name: rostra
version: 0.8.0
readme: README.md
authors:
  - The authors of Rostra
description: Deploy and operate Rostra, a service registry and service mesh, on hosts with systemd
license:
  - Apache-2.0
tags:
  - infrastructure
  - networking
  - consul
  - service_discovery
  - service_mesh
repository: "" # ansible-lint wants the key; the project has no public address yet
