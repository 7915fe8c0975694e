---
argument_specs:
  main:
    short_description: Saves snapshots on a schedule
    description:
      - Apply it to all servers. The current leader saves the snapshot, so backups continue if a host is lost.
      - It uses the variables of the role C(rostra), which validates them.
