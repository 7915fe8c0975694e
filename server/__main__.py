"""`python -P -m rostra.server -lifeline-fd N`: the core as a child of the agent."""

import gc

if __name__ == "__main__":
    gc.set_threshold(100_000)  # imports make little garbage, and many objects
    from rostra.server.run import main_child

    main_child()
