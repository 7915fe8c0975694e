"""Runs plays on an installed cluster, and checks their outcome."""

from __future__ import annotations


def play(ansible, *words):
    done = ansible.play(*words)
    assert done.returncode == 0, done.stdout.partition("PLAY RECAP")[0][-5000:] + done.stderr
    return done


#: Which ports of a host can be reached.
REACHED = """
import socket, sys
print([port for port in (22, 8300, 8301, 8500, 21000) if not socket.socket().connect_ex((sys.argv[1], port))])
"""
