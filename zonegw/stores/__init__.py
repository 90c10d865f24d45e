"""Data stores: the backends that keep image data as named objects.

interface                        the protocols that stores implement, and the rules for object names
filesystem, file_writer, disk    a directory; durable writing of one file; threads for calls that may hang
swift, swift_connection, _auth   a Swift container; requests to its account; logins (v1, Keystone v3, none)
s3, s3_connection                an S3 bucket; signed requests
s3_uploads, s3_versions          interrupted multipart uploads; detection of bucket versioning
rbd                              a Ceph pool
connection, retries, sending     code that Swift and S3 share: HTTP requests, retries, request bodies
part_memory, checks              buffers for the parts of uploads; periodic health checks
hashing, sparse                  digests in worker threads; detection of zeros
resuming, secret                 reads that resume after an interrupted connection; secrets in files
opening                          creates a store from its entry in zonegw.toml
"""
