r"""Transcripts of etcdctl: commands with the output that is expected, run against a server.

::

    # What the check states.
    $ put greeting hello
    OK
    $ get greeting --write-out=fields
    ...
    "Revision" : {revision}
    ...

``{name}`` is any word, and the same one wherever it stands again, in commands too. ``...`` is any number of lines.
Empty lines do not count. ``<<<`` gives the next word to standard input, with ``\n`` for the end of a line. Watches are
ended when they have printed what is expected.
"""

import dataclasses
import os
import re
import shlex
import subprocess

TIME_MAX_S = 100
ENDLESS = ("watch", "elect")


@dataclasses.dataclass
class Check:
    """A section of a file."""

    title: str
    steps: list[tuple[str, list[str]]]
    """Commands with the lines that are expected."""

    def run(self, address):
        """Run the commands, one after the other."""
        words = {}
        for command, expected in self.steps:
            for name, word in words.items():
                command = command.replace(f"{{{name}}}", word)  # noqa: PLW2901
            lines = etcdctl(address, command, len(expected))
            found = re.fullmatch(_pattern(expected, words), "".join(f"{line}\n" for line in lines))
            assert found, "\n".join([f"$ {command}", "-- expected:", *expected, "-- was:", *lines])
            words |= found.groupdict()


def read_checks(path):
    checks = []
    for line in path.read_text("utf-8").splitlines():
        if line.startswith("# "):
            checks.append(Check(line[2:], []))
        elif line.startswith("$ "):
            checks[-1].steps.append((line[2:], []))
        elif line:
            checks[-1].steps[-1][1].append(line)
    return checks


def _pattern(expected, words):
    known = set(words)
    pattern = ""
    for line in expected:
        if line == "...":
            pattern += r"(?:.*\n)*?"
            continue
        for part in re.split(r"(\{\w+\})", line):
            name = part[1:-1]
            if not re.fullmatch(r"\{\w+\}", part):
                pattern += re.escape(part)
            elif name in words:
                pattern += re.escape(words[name])
            elif name in known:
                pattern += f"(?P={name})"
            else:
                known.add(name)
                pattern += rf"(?P<{name}>\S+)"
        pattern += r"\n"
    return pattern


def etcdctl(address, command, lines_max):
    """The lines that etcdctl prints, errors last. Its log is left out."""
    arguments = shlex.split(command)
    text = None
    if "<<<" in arguments:
        at = arguments.index("<<<")
        text = arguments[at + 1].replace("\\n", "\n")
        del arguments[at:]
    with subprocess.Popen(
        ["etcdctl", f"--endpoints={address}", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "ETCDCTL_API": "3"},
    ) as process:
        if arguments[0] in ENDLESS:
            assert process.stdout is not None
            lines = [process.stdout.readline().rstrip("\n") for _ in range(lines_max)]
            process.terminate()
            process.communicate(timeout=TIME_MAX_S)
            return lines
        output, errors = process.communicate(text, timeout=TIME_MAX_S)
    lines = [line for line in errors.splitlines() if not line.startswith("{")]
    return [line.rstrip() for line in output.splitlines() + lines if line]
