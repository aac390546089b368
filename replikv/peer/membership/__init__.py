"""Cluster membership: identities, addresses, voters and membership changes.

Changes have three sources:

- Any peer can request a new configuration (``changes.py``). If a voter leaves, a learner that is ready replaces it in
  the same change.
- A joining peer is added as a learner (``bootstrap/joining.py``).
- On each tick, the leader records what members have announced, and promotes caught-up learners (``voters.py``). A
  learner has caught up when it has everything that the leader had an election timeout ago.

A removed peer still receives the entry that removes it, or else learns why it was removed when it next connects. A
change's commit index is saved as soon as the change is applied, so a restarted voter never needs a removed peer's vote.
"""
