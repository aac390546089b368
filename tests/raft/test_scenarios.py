"""Each scenario in ``scenarios/`` must produce its recorded transcript. ``REPLIKV_REWRITE=1`` updates the
transcripts.
"""

import os
from pathlib import Path

import pytest
from stories import told

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("path", SCENARIOS, ids=[path.stem for path in SCENARIOS])
def test_a_scenario_matches_its_transcript(path: Path) -> None:
    written = path.read_text()

    comes_out = told(written)

    if os.environ.get("REPLIKV_REWRITE"):
        path.write_text(comes_out)
    else:
        assert written == comes_out


def test_a_transcript_is_generated_from_the_commands_alone() -> None:
    """The recorded output is replaced by the actual output, so comparing the two reveals any difference."""
    assert told("> cluster 1\nnothing\n") == told("> cluster 1\nsomething else\n")
    assert "1 is leader in term 1" in told("> cluster 1\n\n> campaign 1\n")


def test_commands_in_a_scenario_must_be_separated_by_blank_lines() -> None:
    """Otherwise, a command would be mistaken for output and never run."""
    with pytest.raises(ValueError, match="an empty line is missing"):
        told("> cluster 1\n> campaign 1\n")
