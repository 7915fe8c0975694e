"""Consul's protocol for `exec`. A user event announces a job, and the KV store has the job and its results.

    PREFIX/SESSION/job           written by the caller: {"Command" or "Args" or "Script", "Wait"}
    PREFIX/SESSION/NODE/ack      the node has accepted the job
    PREFIX/SESSION/NODE/out/N    its output, numbered in hex; an empty value is a heartbeat
    PREFIX/SESSION/NODE/exit     its exit status

The caller's session holds all these keys. When it is invalidated, they are deleted and the command is terminated.
"""

#: The name of the user event.
EVENT = "_rexec"
