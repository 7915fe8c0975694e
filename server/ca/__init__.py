"""The cluster CA, which certifies nodes, and the mesh CA, which certifies services.

issue.py                 builds and signs certificates
initialize.py            creates both CAs when the first leader is elected
node_certificates.py     issues certificates to nodes; `own_certificate.py` renews this server's own
cluster_ca_rotation.py   replaces the cluster CA
mesh_ca.py               the mesh CA's RPC methods and leader tasks
settings.py              its configuration; `rotation.py` has its rotation steps, `status.py` its status (all pure)
providers.py             signs intermediates; `chain_check.py` tests that proxies would accept the chain
vault.py                 Vault as a provider, with `vault_client.py`, `vault_login.py` and `vault_tokens.py`
leaves.py                issues leaf certificates to services
seal_keys.py             encrypts CA secrets in the Raft log; `sealing.py` does so in saved snapshots
"""
