"""Text formatting shared by the commands."""


def format_size(nbytes: int) -> str:
    """Return "64K" for 65536, and "1000" for 1000."""
    for unit, power in (("G", 30), ("M", 20), ("K", 10)):
        if nbytes >= 1 << power and nbytes % (1 << power) == 0:
            return f"{nbytes >> power}{unit}"
    return str(nbytes)
