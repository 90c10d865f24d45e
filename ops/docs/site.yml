# Zensical's configuration. ops/docs/site.py adds the navigation, from docs/index.md.
site_name: raftreg
docs_dir: pages
site_dir: site
copyright: Apache-2.0
theme:
  font: false # The default fonts come from another host.
  features: [navigation.footer, navigation.path, content.code.copy, search.highlight, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: lucide/sun, name: Dark mode}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: lucide/moon, name: Light mode}}
plugins: [search, offline]
extra:
  # Without a file of this name, the plugin `offline` loads one from another host.
  polyfills: [{path: assets/iframe-worker.js}]
extra_css: [assets/manual.css]
markdown_extensions:
  - attr_list
  - md_in_html
  - sane_lists
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as GitHub's.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
