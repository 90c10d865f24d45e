"""Zone gateway: serves the Images API of one zone, also while the registry is away.

How requests and changes pass through the packages:

- api -> images, data: a use case writes to database (write queue, image numbers, catalogue) in one transaction
- sync: the drainer sends pending writes to the registry; the feed consumer applies the registry's changes
- data, stores, cache, interzone: image data of this zone and of others
- imports: data that are staged, downloaded from a URL, or copied to more stores

`core` builds the parts, `main` runs them. `config` has every limit, `errors` every refusal, `records` the rows.
"""

from raftreg.moved import keep_importable
from zonegw.aliases import MOVED

keep_importable(__name__, MOVED)
