"""SVG charts of benchmark results."""

import xml.etree.ElementTree as ElementTree

from benchmarks.results import Bars, Curve, Point
from benchmarks.svg import WIDTH, draw

SVG = "{http://www.w3.org/2000/svg}"


def parse(image: str) -> ElementTree.Element:
    return ElementTree.fromstring(image)


def test_xml_special_characters_are_escaped() -> None:
    image = parse(draw('"a" & <b>', [Bars("1 < 2", "puts/s", [("<c>", 1.0)])], []))
    texts = [element.text for element in image.iter(f"{SVG}text")]

    assert ['"a" & <b>', "<c>", "1 < 2, puts/s", "1"] == texts
    assert '"a" & <b>' == image.get("aria-label")


def test_bars_are_proportional_to_their_values_and_fit_the_image() -> None:
    panels = [Bars(title, "puts/s", [("one", 100.0), ("two", 50.0)]) for title in ("1", "64", "512")]
    bars = [bar for bar in parse(draw("", panels, [])).iter(f"{SVG}rect") if bar.get("class") == "other"]
    lengths = [float(bar.get("width", "")) for bar in bars]

    assert [2.0] * 3 == [round(long / short, 2) for long, short in zip(lengths[::2], lengths[1::2], strict=True)]
    assert all(float(bar.get("x", "")) + float(bar.get("width", "")) < WIDTH for bar in bars)


def test_a_curve_is_drawn_beside_the_expected_one() -> None:
    """Both lines start at the same point, and a lower value is drawn lower. A curve with a single point can be drawn
    too.
    """
    points = [Point(0, 10.0), Point(10, 5.0, 10.0)]
    curves = [Curve("puts", "learners", "puts/s", "constant", points), Curve("one", "", "", "", points[:1])]
    lines = list(parse(draw("", [], curves)).iter(f"{SVG}polyline"))
    expected, measured = ([place.split(",") for place in line.get("points", "").split()] for line in lines[:2])

    assert expected[0] == measured[0]
    assert float(expected[1][1]) < float(measured[1][1]), "y grows downwards"
