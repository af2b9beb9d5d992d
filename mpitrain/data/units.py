"""Recognizes common units in their usual spellings, to tell whether two files use the same."""

from __future__ import annotations

import re
from collections import Counter

# No unit here is a product of others, such as the watt, so other powers mean another unit.
SPELLINGS = (
    "K kelvin, C celsius, F fahrenheit, Pa pascal, hPa hectopascal mb mbar millibar, kPa, "
    "m meter metre, km kilometer kilometre, cm centimeter centimetre, mm millimeter millimetre, "
    "s sec second, min minute, h hr hour, d day, g gram, kg kilogram, % percent"
)
SYMBOLS = {name: names.split()[0] for names in SPELLINGS.split(",") for name in names.split()}
FACTOR = r"[ .*]*(/?) *([A-Za-z%]+)(?:\*\*|\^)?(-?\d+)?"
ORIGIN = r"(\d+)-(\d+)-(\d+)(?:[ T](\d+):(\d+)(?::(\d+\.?\d*))?)? ?(?:Z|UTC|\+00:00)?"


def parse_units(text: str) -> object:
    """Return a value that is the same for all spellings of a unit, or None if it is unknown."""
    if re.fullmatch(r"(datetime|timedelta)64\[\w+\]", text):  # of pandas
        return text
    product, _, origin = re.sub(r"(?i)(deg(rees?)?|°)[ _]?(?=[CFK])", "", text).partition(" since ")
    date = re.fullmatch(ORIGIN, origin)
    if origin and not date or re.sub(f"^1|{FACTOR}", "", product):
        return None
    if re.search(r"(?i)/ *[a-z]+[^/a-z]+[a-z]", product):  # ambiguous, such as kg/m2 s
        return None
    powers: Counter[str] = Counter()
    for divided, name, power in re.findall(FACTOR, product):
        singular = re.sub("(?<!u)s$", "", name.lower()) if len(name) > 3 else name
        if not (symbol := SYMBOLS.get(singular)):
            return None
        powers[symbol] += int(power or 1) * (-1 if divided else 1)
    if powers["C"] and powers.keys() & {"g", "kg"} or powers.get("m") == 0:
        return None  # a mass of carbon, or a ratio of volumes, which is not one of masses
    return powers, date and [float(number) for number in date.groups("0")]
