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
TIME = (
    r"(\d+)-(\d\d?)-(\d\d?)(?!\d)[ T]*(\d\d?)?:?(\d\d?)?:?([\d.]+)?"
    r"[ A-Z]*(?:([+-]?)(\d\d?):?(\d\d)?)?"
)
SECONDS = {"nanosecond": 1e-9, "microsecond": 1e-6, "millisecond": 1e-3, "ms": 1e-3, "s": 1}
SECONDS |= {"min": 60, "h": 3600, "d": 86400, "month": 30 * 86400, "year": 360 * 86400}
YEAR_DAYS = {"360_day": 360, "noleap": 365, "365_day": 365, "all_leap": 366, "366_day": 366}


def parse_units(text: str) -> object:
    """Return a value that is the same for all spellings of a unit, or None if it is unknown."""
    if re.fullmatch(r"(datetime|timedelta)64\[\w+\]", text):  # of pandas
        return text
    without_degrees = re.sub(r"(?i)(deg(rees?)?|°)[ _]?(?=[CFK])", "", text)
    product, _, origin = without_degrees.partition(" since ")
    powers = _parse_product(product)
    if powers is None:
        return None
    if not origin:
        return powers, None
    date = re.fullmatch(ORIGIN, origin)
    if date is None:
        return None
    return powers, [float(number) for number in date.groups("0")]


def _parse_product(product: str) -> Counter[str] | None:
    """Return the power of each symbol in a text such as "kg m-2", or None if it is not certain."""
    unparsed = re.sub(f"^1|{FACTOR}", "", product)
    is_ambiguous = re.search(r"(?i)/ *[a-z]+[^/a-z]+[a-z]", product)  # such as kg/m2 s
    if unparsed or is_ambiguous:
        return None
    powers: Counter[str] = Counter()
    for divided, name, power in re.findall(FACTOR, product):
        singular = re.sub("(?<!u)s$", "", name.lower()) if len(name) > 3 else name
        if singular not in SYMBOLS:
            return None
        powers[SYMBOLS[singular]] += int(power or 1) * (-1 if divided else 1)
    is_carbon_mass = powers["C"] != 0 and ("g" in powers or "kg" in powers)  # C is not Celsius
    is_volume_ratio = powers.get("m") == 0  # m3/m3, which would otherwise equal kg/kg
    if is_carbon_mass or is_volume_ratio:
        return None
    return powers


def find_time_unit(units: str) -> float | None:
    """Return the seconds of a unit such as "hours" or "days since 2020-01-01", if it is known."""
    name = _unit_name(units)
    return SECONDS.get(SYMBOLS.get(name, name))


def _unit_name(units: str) -> str:
    return re.sub(r"(?<=..)s$", "", units.partition(" since ")[0].strip().lower())


def parse_time(units: str, calendar: str | None) -> tuple[object, float, float]:
    """Return a value that comparable CF times share, and their unit and origin in seconds."""
    name, origin = _unit_name(units), units.partition(" since ")[2]
    unit, date = find_time_unit(units), re.fullmatch(TIME, origin.strip())
    if not unit or not date:
        return (origin, unit, 0) if unit else (units, 1, 0)
    year, month, day, hour, minute, second = map(float, date.groups("0")[:6])
    sign, zone_hours, zone_minutes = date.groups("0")[6:]
    minute -= 60 * int(sign + zone_hours) + int(sign + zone_minutes)
    year_days = 360 if name in ("month", "year") else YEAR_DAYS.get(str(calendar).lower(), 365.25)
    years, months = divmod(12 * year + month - 3, 12)  # from March, so that a leap day comes last
    days = years * year_days // 1 + round(months * (30 if year_days == 360 else 30.6)) + day
    is_gregorian = calendar == "proleptic_gregorian" or (year, month, day) >= (1582, 10, 15)
    if year_days == 365.25 and calendar != "julian" and is_gregorian:
        days += 2 - years // 100 + years // 400
    return year_days, unit, 86400 * days + 3600 * hour + 60 * minute + second
