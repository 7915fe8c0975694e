---
argument_specs:
  main:
    short_description: Runs an agent
    description:
      - The agent joins with its own join token, and may register the services of its host.
      - It uses the variables of the role C(rostra), which validates them.
