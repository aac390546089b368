"""The examples, and the lines that each of them must print."""

from pathlib import Path

EXAMPLES = Path(__file__).parents[2] / "examples"

EXPECTED = {
    "custom_machine.py": [
        r"ann has 5",
        r"refused by every replica: the state machine raised ValueError: ann has insufficient funds",
        r"a runs version 2\. c blocks newer commands that a supports: it has a StateMachine of version 1",
        r"version 2 is in use: ann has 3",
        r"the total is still 5",
    ],
    "job_queue.py": [
        r"[abc]: done ant.png, delivery 1",
        r"[abc] was killed by SIGKILL; restarting it",
        r"[abc]: done bear.png, delivery 2",
        r"[abc]: set aside broken.png after 3 deliveries",
        r"all jobs are done or set aside: \['ant.png', 'bear.png', 'broken.png', 'cat.png', 'dog.png', 'eel.png'\]",
    ],
    "quickstart.py": [
        r"leader: [abc]",
        r"b was called back: put flags/dark-mode = True at revision 1",
        r"c reads True by a linearizable read",
        r"c watched jobs/2 become ready",
        r"c reads \{'jobs/1': 'taken by a', 'jobs/2': 'ready'\}",
    ],
    "rolling_replacement.py": [
        r"d is ready: .*'d': 'voter'",
        r"a was replaced",
        r"f is ready: \{'d': 'voter', 'e': 'voter', 'f': 'voter'\}\n",
        r"c was replaced\nd was stopped\ne was stopped\nf was stopped\n$",
    ],
    "secure_cluster.py": [
        r"b reads True over (TLS|sealed frames)",
        r"d without credentials was refused: .*configure both the same way",
        r"d with a stolen certificate was refused: .*",
        r"members: \['a', 'b', 'c'\]",
    ],
    "split_brain.py": [
        r"put on [a-e]: OutcomeUnknownError: .* may have been applied, or may still be applied: .*cluster\.outcome",
        r"get on [a-e]: UnavailableError: .*no leader; 3 of 5 voters cannot be reached",
        r"put on [a-e]: UnavailableError: .*no leader; 3 of 5 voters cannot be reached",
        r"[a-e] has stepped down: a follower of [a-e], in term \d",
        r"equal, byte for byte: <2 keys at revision 3>",
    ],
}
"""Example -> what it prints, among other things."""
