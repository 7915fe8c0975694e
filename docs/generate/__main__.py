"""Write the generated tables and the OpenAPI description: `python -m docs.generate`, or `make docs`."""

from docs.generate import api_page, consul_api_page, entries_page, reference_tables, support_page
from docs.generate.openapi import document

for generator in (api_page, document, consul_api_page, entries_page, reference_tables, support_page):
    generator.write()
