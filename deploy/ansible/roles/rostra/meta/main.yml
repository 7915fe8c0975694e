---
galaxy_info:
  author: The authors of Rostra
  description: Install Rostra with its user, configuration and units; the other roles start it
  license: Apache-2.0
  min_ansible_version: "2.17"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
    - name: Ubuntu
      versions: [noble]
dependencies: []
