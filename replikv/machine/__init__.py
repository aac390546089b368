"""The replicated state machine. It is pure (bytes in, bytes out), with no clock, randomness, local settings or I/O.

Everything that ``apply`` depends on is replicated state, so identical logs produce byte-for-byte identical replicas.
"""
