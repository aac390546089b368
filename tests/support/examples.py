"""The examples, and the lines that each of them must print."""

from __future__ import annotations

from pathlib import Path

EXAMPLES = Path(__file__).parents[2] / "examples"

EXPECTED = {
    "backup_and_restore.py": [
        r"backup: 2 keys at revision 1",
        r"monday\.backup is intact\.",
        r"exported: users/bob \{'name': 'Bob', 'key': \{'\$bytes': 'AP8='\}\}",
        r"restored: \{'name': 'Bob', 'key': b'\\x00\\xff'\}",
        r"its next revision is 1000000002",
    ],
    "history.py": [
        r"tea was 3, and is 4",
        r"missed: coffee went from 5 to 6",
        r"the history begins at revision 3",
        r"CompactedError: revision 1 has been compacted",
        r"current values are not affected: \{'coffee': 6, 'tea': 4\}",
    ],
    "limits.py": [
        r"refused: the map has 3 keys, and no room for 1 more with at most 3 \(keys_max\)",
        r"there is room: \{'a': 'changed', 'c': 3, 'd': 4\}",
        r"doctor: the map has 3 of 3 keys",
    ],
    "custom_machine.py": [
        r"ann has 5",
        r"refused by every replica: the state machine raised ValueError",
        r"a runs version 2\. c blocks newer commands that a supports: it has a StateMachine of version 1",
        r"version 2 is in use: ann has 3",
    ],
    "barrier.py": [
        r"all have finished load",
        r"all have finished compute",
        r"cleo has cleaned up\n(\w+ exits after all have cleaned up\n){3}",
    ],
    "counter.py": [
        r"300 orders, numbered 1 to 300",
    ],
    "election.py": [
        r"[ab] was elected, with token \d+",
        r"requests go to http://a/ready",
        r"requests go to http://b/ready",
        r"[ab] has resigned\nthere is no server|there is no server\n[ab] has resigned",
    ],
    "job_queue.py": [
        r"[abc]: done ant.png, delivery 1",
        r"[abc] was killed by SIGKILL; restarting it",
        r"[abc]: done bear.png, delivery 2",
        r"[abc]: set aside broken.png after 3 deliveries",
        r"all jobs are done or set aside: \['ant.png', 'bear.png', 'broken.png', 'cat.png', 'dog.png', 'eel.png'\]",
    ],
    "leading.py": [
        r"a leads, with token \d+",
        r"a is no longer the leader: the leadership 'bookkeeper' was lost",
        r"[bc] leads, with token \d+",
        r"a late write with a's token is refused",
    ],
    "leases.py": [
        r"a sees presence/c: at work",
        r"b has released its lease: presence/b is deleted",
        r"c stops: lease \d could not be kept alive.*\nc was partitioned and stopped first: presence/c is deleted",
    ],
    "lock.py": [
        r"a has the lock, with token \d",
        r"c has the lock, with token \d, and is paused",
        r"the lock is held by c",
        r"b has the lock, with token \d",
        r"c continues, and its write is refused",
        r"c gets LeaseExpiredError",
        r"the report was written by b",
    ],
    "damaged_disk.py": [
        r"a does not start: 0000000000000001-0000000000000001\.wal is damaged at byte \d+",
        r"replikv verify: 1 Damaged\.",
        r"b and c continue",
        r"a has rejoined: \{'jobs/1': 'ready', 'jobs/2': 'ready'\}",
    ],
    "quickstart.py": [
        r"leader: [abc]",
        r"b was called back: put flags/dark-mode = True at revision 1",
        r"c reads True by a linearizable read",
        r"c watched jobs/2 become ready",
        r"c reads \{'jobs/1': 'taken by a', 'jobs/2': 'ready'\}",
    ],
    "read_write_lock.py": [
        r"ann reads version 0\nbob reads version 0",
        r"wim writes alone, with token 3\nwim has written\n\w+ reads version 1",
    ],
    "rolling_replacement.py": [
        r"d is ready: .*'d': 'voter'",
        r"a was replaced",
        r"f is ready: \{'d': 'voter', 'e': 'voter', 'f': 'voter'\}\n",
        r"c was replaced\nd was stopped\ne was stopped\nf was stopped\n$",
    ],
    "semaphore.py": [
        r"crawler 0 is running; current holders: \[0(, 1)?\]",
        r"crawler 5 is running; current holders: \[(\d, )?5\]",
        r"the licence is in use",
    ],
    "service_registry.py": [
        r"registered: b c\n(a received: hello from [bc]\n){4,5}a could not reach b\n",
        r"a could not reach b\n(a received: hello from c\n){3,4}registered: c",
    ],
    "secure_cluster.py": [
        r"b reads True over (TLS|sealed frames)",
        r"d without credentials was refused: .*configure both the same way",
        r"d with a stolen certificate was refused: .*",
        r"members: \['a', 'b', 'c'\]",
    ],
    "shared_config.py": [
        r"a: workers is now 8",
        r"b: workers is now 8",
        r"c: workers is now 8",
        r"refused: set workers many: workers needs a value like 4",
        r"a: workers is now 4",
    ],
    "split_brain.py": [
        r"put on [a-e]: OutcomeUnknownError: .* may have been applied, or may still be applied: .*cluster\.outcome",
        r"get on [a-e]: UnavailableError: .*no leader; 3 of 5 voters cannot be reached",
        r"put on [a-e]: UnavailableError: .*no leader; 3 of 5 voters cannot be reached",
        r"[a-e] has stepped down: a follower of [a-e], in term \d",
        r"equal, byte for byte: <2 keys at revision 3>",
    ],
    "typed_map.py": [
        r"stored: \{'schema-version': 1, 'name': 'Ann Lee', 'role': 'admin'\}",
        r"the new release reads User\(first='Ann', last='Lee', role=<Role\.ADMIN: 'admin'>, email=None\)",
        r"stored: \{'schema-version': 2, 'first': 'Ann', .*'email': 'ann@example\.org'\}",
        r"the old release: .*it has schema version 2, but this process supports only up to 1",
        r"rejected: 'bob' cannot be stored: User\.role: expected a value of Role, found str 'owner'",
    ],
    "transactions.py": [
        r"still open",
        r"20 orders, 10 rejected as sold out",
        r"tickets left, orders: \(0, 20\)",
        r"refused: customer 0 has only \d+",
        r"^closed",
        r"shop is yours",
        r"shop belongs to alice",
    ],
    "watch_index.py": [
        r"complete up to revision 1: new: 2 3, paid: 1",
        r"2 went from new to paid",
        r"1 went from paid to deleted",
        r"4 was created as new",
        r"complete up to revision 5: new: 3 4, paid: 2",
        r"the display: 4 went from new to 100 % packed",
    ],
    "unknown_outcome.py": [
        r"100: no answer",
        r"the first payment: applied=False, it was not applied before this call, and never will be",
        r"paid again, total: 100",
        r"the second payment: applied=True",
        r"not paid again, total: 150",
    ],
}
"""Example -> what it prints, among other things."""
