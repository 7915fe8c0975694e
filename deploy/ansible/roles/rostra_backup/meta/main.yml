---
galaxy_info:
  author: The authors of Rostra
  description: Save scheduled snapshots on the leader's host
  license: Apache-2.0
  min_ansible_version: "2.17"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
    - name: Ubuntu
      versions: [noble]
dependencies: []
