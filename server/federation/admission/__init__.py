"""Making and removing links: link tokens, `join -wan`, and introductions. Start with `linking.py`."""
