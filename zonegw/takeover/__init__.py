"""Taking over from a Glance, and going back (docs/design/takeover.md).

`zone` and `copies` run in the gateway. The other modules run in the command, which alone has Glance's credentials.
"""
