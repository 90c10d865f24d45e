"""`make defects`: measures the chaos suite with seeded defects, which are applied to a copy of the checkout.

defect     what a defect is, and how a copy with it is made
catalogue  the defects, and the runs that must catch them
trials     runs the suite on such a copy, and reads the verdict
"""
