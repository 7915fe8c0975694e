"""Write the generated tables: `python -m docs.generate`, or `make docs`."""

from docs.generate import api_page, consul_api_page, entries_page, reference_tables, support_page

for generator in (api_page, consul_api_page, entries_page, reference_tables, support_page):
    generator.write()
