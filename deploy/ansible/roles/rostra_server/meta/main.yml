---
galaxy_info:
  author: The authors of Rostra
  description: Run a server and its agent, and bootstrap or join a cluster
  license: Apache-2.0
  min_ansible_version: "2.17"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
    - name: Ubuntu
      versions: [noble]
dependencies: []
