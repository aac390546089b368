"""The list of commands that ``replikv --help`` prints."""

import re

import pytest

from replikv.cli import main
from replikv.cli.suggestions import CLIENT_COMMANDS


@pytest.fixture
def overview(capsys):
    with pytest.raises(SystemExit, match="0"):
        main(["--help"])
    return capsys.readouterr().out


def commands_in(overview):
    return re.findall(r"^  ([a-z][a-z-]+)  ", overview, re.MULTILINE)


def test_everyday_commands_come_first_and_disaster_recovery_last(overview):
    commands = commands_in(overview)

    assert ["get", "put"] == commands[:2]
    assert ["restore", "recover"] == commands[-2:]
    assert len(set(commands)) == len(commands)


def test_every_listed_command_has_its_own_help(overview, capsys):
    commands = set(commands_in(overview))
    assert commands > set(CLIENT_COMMANDS)  # test_client_commands.py covers these
    for name in commands.difference(CLIENT_COMMANDS):
        with pytest.raises(SystemExit, match="0"):
            main([name, "--help"])
        assert capsys.readouterr().out.startswith(f"usage: replikv {name} [-h]")


def test_the_overview_fits_a_standard_terminal(overview):
    assert max(map(len, overview.splitlines())) <= 80
