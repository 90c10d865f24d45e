"""The manual as a site: `make docs`.

site       collects the pages, and runs Zensical with site.yml and assets/
reference  generates the reference from the code, with metrics and openapi
schemas    generates schemas of the registry's OpenAPI document from its types, with json_schema
markup     writes Markdown
"""
