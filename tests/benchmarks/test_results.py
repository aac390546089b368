"""How the results of benchmarks are printed and saved."""

import json

from benchmarks.results import Curve, Point, Section

SECTION = Section(
    title="Puts",
    method="Five windows.",
    columns=("system", "in flight", "per second", "ratio"),
    rows=[("pipeline", 1, 1234.4, 1.0), ("replikv", 64, 98.76, None)],
    curves=[Curve("puts by size", "bytes", "puts/s", "constant", [Point(16, 1000.0), Point(32, 500.0, 1000.0)])],
    notes=["etcd is not installed"],
)


def test_a_section_is_printed_as_aligned_tables() -> None:
    """Text is left-aligned and numbers are right-aligned. A curve's table includes the ratio to the expected value."""
    expected = """\
Puts
====
Five windows.

system    in flight  per second  ratio
pipeline          1       1,234   1.00
replikv          64        98.8      -

puts by size (expected: constant)
bytes  puts/s  expected  ratio
   16   1,000         -      -
   32     500     1,000  0.500

etcd is not installed"""

    assert expected == str(SECTION)


def test_a_section_is_saved_as_json_with_full_precision() -> None:
    """Each row is an object keyed by column name."""
    saved = json.loads(json.dumps(SECTION.json()))

    assert {"system": "pipeline", "in flight": 1, "per second": 1234.4, "ratio": 1.0} == saved["rows"][0]
    assert {"x": 32, "value": 500.0, "expected": 1000.0} == saved["curves"][0]["points"][1]
    assert ["etcd is not installed"] == saved["notes"]
