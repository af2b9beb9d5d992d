"""Checks that the values of a key mean the same in all files of an HDF5Dataset.

A difference that is known to matter raises UsageError; one that may matter gets a warning.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy

from mpitrain.data.hdf5_attributes import DECODE_ADVICE, MASKING, PACKING, Encoding
from mpitrain.data.hdf5_files import MAX_CACHE_NBYTES, FileLayout, describe_row
from mpitrain.data.units import parse_units
from mpitrain.errors import UsageError
from mpitrain.utils.user_code import warn

SEPARATE = "give each a dataset and transform of its own, and join them with ConcatDataset"
UNKNOWN = f"if they differ in meaning, {SEPARATE}"
TOO_LARGE = (
    f"decodes more than {MAX_CACHE_NBYTES >> 20} MiB of chunks, which is very slow; rewrite the "
    "file with chunks of a few whole samples"
)
CALENDARS = {"gregorian": "standard", "365_day": "noleap", "366_day": "all_leap"}  # CF's synonyms
MAX_NOTES = 20  # in one warning


class Comparison:
    """What the files seen so far hold. The arguments are the dataset's."""

    _keep_integers: bool | None = True  # the defaults are for older pickles
    _pad: bool | None = True

    def __init__(
        self, keys: Sequence[str], decode: bool | None, keep_integers: bool | None, pad: bool | None
    ) -> None:
        self._keys = keys
        self._decode = decode
        self._keep_integers = keep_integers
        self._pad = pad
        self.dtypes: dict[str, numpy.dtype[Any]] = {}  # of the keys to decode
        self._first: dict[tuple[str, str], tuple[object, str]] = {}  # by key and property
        self._notes: dict[object, str] = {}  # by topic, so that each is told once

    def add(self, files: dict[str, FileLayout], refuse: Callable[[str, str], None]) -> None:
        """Compare files, by path, with each other and with all earlier ones.

        `refuse(case, text)` is called for a fault that a program can allow.
        """
        earlier_count = len(self._notes)
        for path, layout in files.items():
            self._check_file(path, layout)
            for gap in layout.gaps:
                if gap.case:
                    refuse(gap.case, gap.text)
                else:
                    self._notes.setdefault("gap", gap.text)
        new_notes = list(self._notes.values())[earlier_count:]
        if new_notes:
            warn("\n".join(new_notes[:MAX_NOTES]))

    def _check_file(self, path: str, layout: FileLayout) -> None:
        if layout.length == 0:  # it gives no samples, so its types and encodings do not matter
            self._note_conventions(layout)
            return
        for index, key in enumerate(self._keys):
            if encoding := layout.encodings[index]:
                self._check_encoding(key, path, encoding)
            self._check_type(key, path, layout, index)
        self._note_conventions(layout)
        if not layout.cacheable:
            self._notes.setdefault(TOO_LARGE, f"reading one sample of {path!r} {TOO_LARGE}")
        self._note_padding(path, layout)

    def _note_conventions(self, layout: FileLayout) -> None:
        """Note values that the file's own library would convert, unless `decode` is False."""
        if self._decode is False:
            return
        for index, text in enumerate(layout.conventions):
            self._notes.setdefault(index, f"{text}, or pass decode=False to accept this")

    def _note_padding(self, path: str, layout: FileLayout) -> None:
        """Note a variable that is padded, unless the program has given `pad`."""
        for index, key in enumerate(self._keys):
            stored = layout.stored_shapes[index]
            shape = layout.shapes[index]
            if self._pad is None and stored != shape:
                self._notes.setdefault(
                    (key, "pad"),
                    f"{key!r} in {path!r} is padded with its fill value from shape {stored} to "
                    f"{shape}; pass pad=False for only what was written, or pad=True",
                )

    def _differs(self, key: str, path: str, name: str, value: object, text: str) -> str:
        """Describe how the property `name` differs from its first value; '' if it does not."""
        here = f"{text:.200} in {path!r}"
        first, there = self._first.setdefault((key, name), (value, here))
        return "" if value == first else f"{there} but {here}"

    def _check_type(self, key: str, path: str, layout: FileLayout, index: int) -> None:
        text = layout.types[index]
        is_decoded = self._decode and layout.encodings[index] is not None
        shape = describe_row(layout.shapes[index], layout.key_has_steps(index))
        kind = shape if is_decoded else text  # decoding unifies the dtypes
        if found := self._differs(key, path, "type", kind, text):
            raise UsageError(f"samples of {key!r} are {found}; convert a file, or {SEPARATE}")
        columns = layout.columns[index]
        found = self._differs(key, path, "columns", columns, columns) if columns else ""
        if found:
            raise UsageError(
                f"the pandas columns of {key!r} differ: their digest is {found}; save all frames "
                "with the same columns in the same order"
            )
        for name, value in layout.meanings[index].items():
            if found := self._differs(key, path, name, value, repr(value)):
                raise UsageError(f"{name} of {key!r} is {found}; convert a file, or {SEPARATE}")

    def _check_encoding(self, key: str, path: str, encoding: Encoding) -> None:
        if encoding.units:
            self._check_units(key, path, encoding.units)
        self._note_legends(key, path, encoding)
        if self._decode:
            self._widen_dtype(key, encoding)
            self._check_decodable(key, path, encoding)
        else:
            self._check_stored_values(key, path, encoding)

    def _check_units(self, key: str, path: str, units: str) -> None:
        """Refuse two known units that differ. If one is unknown, note another spelling."""
        text = f"units {units!r}"
        known_unit = parse_units(units)
        if known_unit is None:
            spelling: object = text.replace("**", "").replace("^", "")
        else:
            spelling = known_unit
            if found := self._differs(key, path, "units", known_unit, text):
                raise UsageError(f"{key!r} has {found}; {SEPARATE}")
        if found := self._differs(key, path, "spelling", spelling, text):
            self._notes.setdefault((key, text), f"{key!r} has {found}; {UNKNOWN}")

    def _note_legends(self, key: str, path: str, encoding: Encoding) -> None:
        """Note calendars and flags that differ."""
        for name, text in encoding.legends:
            meaning = CALENDARS.get(text.lower(), text.lower())
            if found := self._differs(key, path, name, meaning, repr(text)):
                self._notes.setdefault((key, name), f"{name} of {key!r} is {found}; {UNKNOWN}")

    def _widen_dtype(self, key: str, encoding: Encoding) -> None:
        """Make the key's dtype hold this file's decoded values too."""
        dtype = encoding.dtype if self._keep_integers is False else encoding.find_dtype([])
        self.dtypes[key] = numpy.promote_types(self.dtypes.get(key, dtype), dtype)

    def _check_decodable(self, key: str, path: str, encoding: Encoding) -> None:
        """Refuse packing that cannot be applied, and note such masking."""
        for name in encoding.unusable:
            problem = f"{key!r} in {path!r} has {name}={encoding.attributes[name]!r:.80}"
            if name in PACKING:
                raise UsageError(f"{problem}, not one number; pass decode=False and a transform")
            problem += ", which does not fit its dtype and is ignored; apply it in `transform`"
            self._notes.setdefault(key, problem)

    def _check_stored_values(self, key: str, path: str, encoding: Encoding) -> None:
        """For values that are not decoded, refuse packing that differs, and note such masking."""
        text = encoding.describe()
        packing = encoding.describe(without=MASKING)
        if found := self._differs(key, path, "packing", packing, text):
            raise UsageError(f"{key!r} has {found}; pass decode=True, or {SEPARATE}")
        if self._decode is None:  # the dataset refuses a missing value when it reads one
            if encoding.attributes.keys() - set(MASKING):
                raise UsageError(f"{key!r} in {path!r} has {text:.200}; {DECODE_ADVICE}")
        elif found := self._differs(key, path, "masking", text, text):
            advice = "if any values are missing, pass decode=True"
            self._notes.setdefault((key, "masking"), f"{key!r} has {found}; {advice}")
