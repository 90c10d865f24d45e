"""Calls the code with which Nova and Cinder create disks in Ceph. The protocol is that of library_driver.py."""

import importlib
import json
import sys
import types
from pathlib import Path


class Service:
    """Loads a service's RBD code and its image client. `bindings` is the directory of Ceph's Python modules."""

    def __init__(self, name, config, context, bindings):
        sys.path.append(bindings)
        importlib.import_module("oslo_utils.netutils").get_my_ipv4 = lambda: "127.0.0.1"
        importlib.import_module(f"{name}.objects").register_all()
        self._code = importlib.import_module(self.MODULE)
        self.images = library_driver.Service(name, config, context)
        self._context = self.images._context


class Nova(Service):
    MODULE = "nova.virt.libvirt.imagebackend"

    def _disk(self, name):
        return self._code.Rbd(path=f"vms/{name}")

    def boot(self, disk, image):
        self._disk(disk).clone(self._context, image)

    def direct_snapshot(self, disk, image, base):
        return self._disk(disk).direct_snapshot(self._context, "passing", "raw", image, base)

    def add_location_as_older_releases(self, image, url):
        client = importlib.import_module("nova.image.glance").GlanceClientWrapper()
        client.call(self._context, 2, "add_location", args=(image, url, {}))

    def destroy_snapshot(self, url):
        self._disk("any").cleanup_direct_snapshot({"url": url}, also_destroy_volume=True, ignore_errors=True)


class Cinder(Service):
    MODULE = "cinder.volume.drivers.rbd"

    def volume_from(self, name, image):
        """Let Cinder try to clone a volume from the image, and return whether it did."""
        common = importlib.import_module("cinder.volume.driver").volume_opts
        settings = importlib.import_module("cinder.volume.configuration").Configuration(common, config_group="ceph")
        driver = self._code.RBDDriver(configuration=settings)
        driver.do_setup(self._context)
        volume = types.SimpleNamespace(id=name, name=name, size=1, volume_type=None)
        location = self.images.get_location(image)
        metadata = self.images.show(image)
        return driver.clone_image(self._context, volume, location, metadata, None)[1]


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parent))
    library_driver = importlib.import_module("library_driver")
    library_driver.client = lambda name, options: {"nova": Nova, "cinder": Cinder}[name](name, **json.loads(options))
    library_driver.main()
