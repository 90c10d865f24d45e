"""Growth: unit costs are measured at sizes that fit on one machine, and held against the product's bounds.

images      costs of a registry and a gateway at several numbers of images
distance    latency and throughput with delay between the peers
processor   processor time of the peers
model       the measured figures, and where they meet the product's bounds
page        the tables of a run
"""
