"""``simulate --machine`` runs an application's StateMachine, and finds bugs that make its replicas diverge."""

import datetime
import itertools
import logging
import random
import re
from collections.abc import Iterable, Iterator
from random import Random
from time import time

import pytest
from support.simulated import can_write, machines, start

from replikv import StateMachine
from replikv.testing.__main__ import command_of, main
from replikv.testing.simulator import Options, run

SHORT = {"chaos_s": "4", "think_s": "0.1", "clients": "3", "snapshot_log_entries": "8", "crashes": "0.7", "peers": "3"}
SHORT |= dict.fromkeys(("late_starts", "in_memory", "old_programs"), "0")


class Bank(StateMachine):
    """Accounts, without a mistake."""

    def __init__(self) -> None:
        self.accounts: dict[str, int] = {}

    @staticmethod
    def commands(random: Random) -> bytes:
        return b"%s %+d" % (random.choice([b"ann", b"bob", b"cid"]), random.randint(-9, 9))

    def apply(self, position: int, command: bytes) -> bytes:
        name, amount = command.decode().split()
        balance = self.accounts.get(name, 0) + int(amount)
        if balance < 0:
            raise ValueError(name)
        logging.getLogger("bank").debug("it reads the clock, but only for this line")
        self.accounts[name] = balance + self.bonus()
        return b"%d" % self.accounts[name]

    def bonus(self) -> int:
        return 0

    def snapshot(self) -> Iterator[bytes]:
        return iter([f"{name} {balance}\n".encode() for name, balance in sorted(self.accounts.items())])

    def restore(self, chunks: Iterable[bytes]) -> None:
        lines = b"".join(chunks).decode().splitlines()
        self.accounts = {name: int(balance) for name, balance in map(str.split, lines)}


class Clock(Bank):
    def bonus(self) -> int:
        return int(time())


class Date(Bank):
    def bonus(self) -> int:
        return datetime.date.today().day  # noqa: DTZ011  # the mistake


class Dice(Bank):
    def bonus(self) -> int:
        return random.randint(1, 6)


class Numbered(Bank):
    numbers = itertools.count()

    def __init__(self) -> None:
        super().__init__()
        self.number = next(self.numbers)

    def bonus(self) -> int:
        return self.number


class Sharing(Bank):
    def snapshot(self) -> Iterator[bytes]:
        return (f"{name} {self.accounts[name]}\n".encode() for name in sorted(self.accounts))


class Short(Bank):
    """Correct too: it returns no results, and yields its snapshot."""

    def apply(self, position: int, command: bytes) -> None:
        super().apply(position, command)

    def snapshot(self) -> Iterator[bytes]:
        yield from super().snapshot()


class Forgetful(Bank):
    def restore(self, chunks: Iterable[bytes]) -> None:
        super().restore(chunks)
        self.accounts.pop("ann", None)


def options_with(machine: type[StateMachine], seed: int = 1) -> Options:
    return Options.draw(seed, "none").with_values({**SHORT, "machine": f"{__name__}:{machine.__name__}"})


def test_a_state_machine_is_enabled_only_when_every_member_has_it() -> None:
    with machines(peers=3, machine=f"{__name__}:Bank") as (simulation, hosts):
        old = hosts[-1]
        old.old = True
        start(simulation, hosts)
        assert can_write(simulation, old)

        def versions() -> set[int]:
            return {host.node.replica.cluster_settings.versions.machine for host in hosts}

        assert {0} == versions()
        old.old = False
        old.kill()
        assert simulation.advance_until(lambda: {1} == versions(), 20.0)


@pytest.mark.slow
def test_a_correct_state_machine_passes() -> None:
    """The runs include restarts and snapshots. Logging is allowed, even though it reads the clock."""
    for machine, seed in (Bank, 1), (Bank, 2), (Short, 3):
        report = run(options_with(machine, seed))
        assert report.failure is None, command_of(report.options)
        assert report.counts["operation propose"] > 20


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    ("machine", "reason"),
    [
        (Clock, r"Clock\.apply calls time\.time\(\) at test_simulated_machines\.py:\d+"),
        (Date, r"Date\.apply calls date\.today\(\) at test_simulated_machines\.py:\d+"),
        (Dice, r"Dice\.apply calls the random module at test_simulated_machines\.py:\d+"),
        (Numbered, r"apply must depend only on the commands"),
        (Sharing, r"Sharing\.snapshot shares state with the state machine"),
        (Forgetful, r"state of Forgetful after restore differs from the snapshot"),
    ],
)
def test_a_state_machine_bug_is_detected_and_explained(machine: type[StateMachine], reason: str) -> None:
    """The message says what the machine does wrong, not only that replicas differ."""
    report = next(one for one in (run(options_with(machine, seed)) for seed in range(1, 6)) if one.failure)
    assert report.failure.startswith("state machine: ")
    assert re.search(reason, report.failure)


def test_the_command_prints_the_failing_seed_and_how_to_replay_it(capsys: pytest.CaptureFixture[str]) -> None:
    machine = f"{__name__}:Clock"
    assert main(["simulate", "--machine", machine, "--seeds", "4", "--jobs", "1", "--no-shrink"]) == 1
    output = capsys.readouterr().out
    assert "seed 4: state machine: Clock.apply calls time.time()" in output
    assert f"simulate --seeds 4 --machine {machine} --transcript" in output


@pytest.mark.parametrize(
    ("machine", "commands", "reason"),
    [
        ("bank", "", "expected MODULE:NAME"),
        ("no_such_module:Bank", "", "cannot be imported"),
        ("random:Random", "", "must be a subclass of StateMachine"),
        ("replikv:StateMachine", "", "no command generator for replikv:StateMachine"),
        ("replikv:StateMachine", "random:random", "the command generator raised TypeError"),
        ("replikv:StateMachine", "builtins:str", "must return bytes, not str"),
    ],
)
def test_an_invalid_machine_or_command_generator_exits_with_code_2(
    machine: str, commands: str, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["simulate", "--machine", machine, *(["--commands", commands] if commands else [])]) == 2
    assert reason in capsys.readouterr().err
