"""The flow ledger of one host: see docs/internals/adr/0026-flows-stay-where-they-arise.md.

pipes       Envoy's access log, through a FIFO
lines       a line of it → a flow and its counts
ledger      the present minute, bounds, answers, metrics
shelf       the files
host        all that for the agent's loop: one thread, and the servers' questions
"""
