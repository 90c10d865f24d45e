"""The manual as a site: `make docs`.

site       collects the pages, and runs Zensical with site.yml and assets/
reference  generates the reference from the code, with metrics and openapi
markup     writes Markdown
"""
