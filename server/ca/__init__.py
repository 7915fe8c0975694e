"""Certificates: of the cluster's nodes, and of the mesh.

issue.py             (authority, request, now, serial) → certificate
founding.py          what the first leader makes

enrolment.py         which key a node's name belongs to
own_certificate.py   this server's own, renewed in time
change.py            another cluster CA

mesh_ca.py           what operators and the leader do with the mesh CA, by way of:
  settings.py, rotation.py, status.py   pure: its configuration, its steps, what is told of it
  providers.py, trial.py                who signs an intermediate, and whether proxies would take it
  vault.py, vault_client.py, vault_login.py   Vault as that provider: its PKI engine, HTTP API and auth methods
tokens.py            renews the tokens for Vault
leaves.py            signs for services
seal_keys.py         its secrets in the log;  sealing.py: in saved snapshots
"""
