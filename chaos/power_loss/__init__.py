"""Rebuilds the files that a power failure may leave of an LMDB environment and its write-ahead file.

recorder.c  preloaded into a process: records each write and sync of data.mdb and data.wal, in order
recorder    compiles it, and returns the environment that preloads it
rebuild     combines the last synced content with any part of the later writes
"""
