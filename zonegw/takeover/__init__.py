"""Migrates images from a Glance into this zone (a *take-over*), and back. See docs/design/takeover.md.

`zone` and `copies` run in the gateway. The other modules run in the `zonegw glance` command, which alone has Glance's
credentials; both sides use `documents` and `findings`.

A *pass* is one run of `zonegw glance import`. An image's *mark* is a fingerprint of Glance's version at the last pass
or export. *Borrowed* data are used in place, and belong to Glance until `zonegw glance finish`. In the code, `there` is
Glance's document of an image, and `here` is the gateway's description of it.
"""
