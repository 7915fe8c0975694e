"""Generators of the pages and tables in docs/reference. Tests check that the committed pages are current."""
