"""Data stores: keep image data under random keys.

interface                        the interface of a store, and helpers of all kinds
filesystem                       files of this machine
swift, swift_connection, _auth   a Swift container; requests to its account; logins (v1, Keystone v3, none)
s3, s3_connection, s3_uploads    an S3 bucket; signed requests; interrupted uploads
rbd                              a Ceph pool
connection, retries, sending     what Swift and S3 share: requests, their repetition, their bodies
part_memory, checks              room for the parts of uploads; whether a store would take an upload
resuming, secret                 reads that resume after an interrupted connection; secrets in files
opening                          makes a store from its entry in zonegw.toml
"""
