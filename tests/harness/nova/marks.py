"""The needs and the timeout of tests that run Nova."""

import pytest

NEEDS = pytest.mark.needs("ceph", "haproxy", "mount", "nova", "openstack", "qemu-io", "rabbitmq", "toxiproxy")
# Beside other tests, a cloud gets a fifth of the machine.
TIMEOUT_S = 1200
MARKS = [NEEDS, pytest.mark.timeout(TIMEOUT_S)]
