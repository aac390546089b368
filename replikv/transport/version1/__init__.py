"""What a transport needs only for peers of 0.7.0, which speak version 1 of the peer protocol.

This package goes away with support for that release, and so does ``peer/version1.py``.
"""
