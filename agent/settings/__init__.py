"""The table of all settings (`table.py`), and the parsers of their values. `agent/config/` reads the files."""
