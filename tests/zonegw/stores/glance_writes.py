"""Runs in Glance's environment: glance_store writes files, and this prints their locations.

Arguments: a configuration file, then STORE:TYPE:FILE:ANNOUNCED_SIZE for each image.
"""

import sys
import uuid

from glance_store import multi_backend
from oslo_config import cfg

conf, images = cfg.CONF, [argument.split(":") for argument in sys.argv[2:]]
conf.register_opt(cfg.DictOpt("enabled_backends", default={store: kind for store, kind, *_ in images}))
conf(["--config-file", sys.argv[1]])
multi_backend.register_store_opts(conf)
multi_backend.create_multi_stores(conf)
for store, _, file, size in images:
    with open(file, "rb") as data:
        print(multi_backend.add_with_multihash(conf, str(uuid.uuid4()), data, int(size), store, "sha512")[0])
