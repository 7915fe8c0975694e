"""Runs plays on an installed cluster, and checks their outcome."""


def play(ansible, *words):
    done = ansible.play(*words)
    # A run goes on without a failed agent, so its error can be far from the end.
    errors = [line[:3000] for line in done.stdout.splitlines() if line.startswith("fatal: ")][:5]
    end = done.stdout.partition("PLAY RECAP")[0][-5000:]
    assert done.returncode == 0, "\n".join([*errors, end, done.stderr])
    return done


#: Which ports of a host can be reached.
REACHED = """
import socket, sys
print([port for port in (22, 8300, 8301, 8500, 21000) if not socket.socket().connect_ex((sys.argv[1], port))])
"""
