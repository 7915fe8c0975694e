"""The Python calls and bytecodes that one request costs in all of Rostra's processes, and their budgets."""
