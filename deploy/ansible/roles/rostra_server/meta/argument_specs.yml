---
argument_specs:
  main:
    short_description: Runs a server
    description:
      - The first server bootstraps a cluster with ACLs. The others join it, each with its own join token.
      - It uses the variables of the role C(rostra), which validates them.
