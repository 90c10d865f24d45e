"""Ten years of a small cloud on an accelerated clock: the process that `ops.soak.runs.decade` starts.

clock     steps all clocks of this process forward
scale     the limits, scaled down with the load
keystone  a mock of Keystone whose projects come and go
cloud     a real registry and real gateways, in this process
tenants   the turnover of projects, servers, backups and images
operator  the turnover of gateways, zones and certificates
sizes     measures tables, files and memory
jobs      measures the work of periodic jobs
growth    compares year ten with year three
years     runs the rounds
"""
