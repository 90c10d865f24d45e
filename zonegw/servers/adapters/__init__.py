"""Typed clients for the services of one zone. Only this package knows URLs and the JSON of responses.

cloud      logs in, and bundles the adapters
inventory  reads a project's topology through Neutron and Nova
keystone, nova, neutron, cinder, barbican, gateway
           one adapter for each service, with the records that it returns
client     HTTP requests through `zonegw.openstack_client`: typed responses, errors and the log

All methods may be called from any thread, and raise ServerError. They act as the operator, unless they get a project's
`token`. A `find_` method returns None for a missing object, and deleting a missing object succeeds.
"""
