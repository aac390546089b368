"""Calls that are waiting for an answer from the cluster: proposals, outcomes and ReadIndex.

A single write on the leader waits for 2 consecutive messages and 7 event loop passes. On a follower, it waits for 4
messages and 11 passes, because the command travels to the leader first and the commit index comes back last. Sending
takes no pass of its own, because frames are written straight to the socket.
"""
