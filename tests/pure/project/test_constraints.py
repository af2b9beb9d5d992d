"""`make` can install its pinned versions with the oldest Python that mpitrain supports."""

from importlib import metadata

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from plans import ROOT


def test_the_installed_pins_admit_the_oldest_python():
    oldest = metadata.metadata("mpitrain")["Requires-Python"].removeprefix(">=")
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    too_new = [
        str(pin)
        for pin in pins
        if pin.marker is None or pin.marker.evaluate({"python_version": oldest})
        for installed in metadata.distributions(name=pin.name)
        if installed.version in pin.specifier
        and oldest not in SpecifierSet(installed.metadata.get("Requires-Python", ""))
    ]
    assert not too_new, f"constraints.txt needs older versions of these for Python {oldest}"
