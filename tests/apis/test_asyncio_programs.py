"""A trio program works on asyncio after changing only its imports and its event loop."""

import re
from pathlib import Path

from support.examples import EXAMPLES, EXPECTED
from support.programs import run_program

CHANGES = {
    r"^import trio$": "import asyncio",
    r"^from replikv import": "from replikv.aio import",
    r"trio\.run\(main(?:, )?(.*)\)": r"asyncio.run(main(\1))",
}
"""What is written in another way on asyncio."""


def test_the_quickstart_works_on_asyncio(tmp_path: Path) -> None:
    """It prints the same lines as on trio."""
    name = "quickstart.py"
    program = (EXAMPLES / name).read_text("utf-8")
    for written, instead in CHANGES.items():
        program = re.sub(written, instead, program, flags=re.MULTILINE)
    assert "trio" not in program.split('"""', 2)[-1]
    output = run_program(program, tmp_path)
    assert [] == [line for line in EXPECTED[name] if re.search(line, output, re.MULTILINE) is None], output
