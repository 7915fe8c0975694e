"""`python -P -m rostra.server -lifeline-fd N`: the server process, as a child of the agent."""

from rostra.runtime import tuning

if __name__ == "__main__":
    tuning.collect_rarely()  # before the imports
    from rostra.server.run import main_child

    main_child()
