"""The part `routes`: what each route and each reading command costs, and what a flood of the costliest routes does.

A *form* is one way to use a route: a request with its parameters, body and caller. A *rig* is a registry and a gateway
with a catalogue of some size. A *light caller* is another client, which sends a cheap request now and then.

run             the works of the part, in order
forms           reads the routes from the OpenAPI documents, and builds their requests
registry_forms  the registry's forms that its document does not yield
gateway_forms   the same for the gateway
commands        the commands that read
catalogue       the images of a rig
rig             runs and fills the servers
exchange        an HTTP connection for all kinds of responses
timing          the CPU time of one request or command, and the light caller's wait meanwhile
floods          many clients at one route
figures         the results
"""
