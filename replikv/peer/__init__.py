"""The runtime of one peer: consensus, storage, transport and the replica, driven by one task.

``docs/architecture.md`` has an overview. These modules make the decisions that are most often changed:

- A first start: ``bootstrap/static.py`` and ``discovery.py``, or with ``expect=``, ``expect.py`` and
  ``initial_members.py``.
- Joining: ``bootstrap/joining.py`` on the new peer and the member that it calls, and ``membership/changes.py`` on the
  leader.
- Whether a refused or removed peer rejoins or stops: ``bootstrap/rejoining.py``, with facts from ``decisions.py``.
- Detecting a disk rollback: ``bootstrap/disk_rollback.py``.
- Quorum recovery: ``bootstrap/quorum_recovery.py``. ``seeding.py`` restarts the log after that or a restore.
- Who may connect, and what happens to a connection: ``membership/admission.py`` and ``network/connections.py``.
- What a member says about itself: ``membership/description.py``. What peers of 0.7.0 need instead: ``version1.py``.
- How long a peer has been without a leader: ``leader_contact.py``.
- Which members vote, and when one is replaced or removed: ``membership/voters.py``.
- When writes wait for a second pod: ``membership/copies.py``.
- What a running member tells the others without using a revision: ``membership/announcements.py``.
- Where the leader runs, and what an idle peer skips: ``placement.py`` and ``quiescence.py``.
- Confirming a linearizable read: ``requests/read_index.py``.
- When a snapshot is taken and how it is sent: ``snapshots/coordinator.py``, ``taking.py``, ``sending.py``,
  ``receiving.py`` and ``channel.py``, or for a worker, ``references.py``.
- Graceful shutdown: ``supervisor.py`` and ``shutdown.py``, and while jobs finish, ``early_departure.py``.
"""
