"""HDF5Dataset raises if the coordinate breaks between two files that a window joins."""

import os
from unittest.mock import patch

import cftime
import h5py
import numpy
import pytest

import mpitrain as mt
from mpitrain.comm import threaded
from mpitrain.data.hdf5_names import find_backward_joins
from mpitrain.errors import UsageError

with patch.dict(os.environ):  # it sets HDF5_PLUGIN_PATH, which would give other tests its filters
    import netCDF4

pytestmark = pytest.mark.filterwarnings("error::UserWarning")
DAYS = "days since 2020-01-01"
STEPS = numpy.arange(24)
MONTHS = cftime.date2num([cftime.datetime(2020 + n // 12, n % 12 + 1, 15) for n in STEPS], DAYS)


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, times, dtype="f8", **attributes):
    with netCDF4.Dataset(f"{name}.nc", "w") as file:
        file.createDimension("t")
        file.createVariable("t", dtype, "t").setncatts(attributes)
        file["t"][:] = times
        file.createVariable("group/x", "f4", "t")[:] = numpy.zeros(len(times))
    return f"{name}.nc"


def refusal(paths, key="group/x", window=(0, 1), **options):
    try:
        mt.HDF5Dataset(paths, key, window=window, **options)
    except UsageError as error:
        assert "allow('unordered_files')" in str(error)
        return str(error)
    return ""


@pytest.mark.parametrize("rows", [1, 4])
@pytest.mark.parametrize(
    "times, options",
    [
        (MONTHS, {"units": DAYS}),
        (STEPS * 365.25 // 1, {"units": DAYS}),
        (44000 + STEPS / 24, {"dtype": "f4", "units": DAYS}),
        (2**60 + STEPS, {"dtype": "i8", "units": "nanoseconds since 1970-01-01"}),
        (100 - STEPS, {"dtype": "u1", "units": "s"}),
    ],
)
def test_only_breaks_are_refused(times, options, rows):
    paths = [write(n, times[n * rows : (n + 1) * rows], **options) for n in range(5)]
    assert not refusal(paths)
    assert "jumps" in refusal(paths[:2] + paths[3:])
    assert "backwards" in refusal([*paths, paths[2]])
    assert "repeats" in refusal([*paths, write("again", times[5 * rows - 1 :][:rows], **options)])


@pytest.mark.parametrize(
    "calendar", ["standard", "proleptic_gregorian", "julian", "noleap", "all_leap", "360_day"]
)
def test_units_may_differ_per_file(calendar):
    units = ["hours since 1-1-1 00:00:0.0", "days since 1900-02-28T06:00:00Z"]
    units += ["seconds since 2020-03-01 00:00:00 -03:30", "microseconds since 2019-01-01"]
    units += [f"minutes since 2100-{month}-01" for month in range(1, 13)]
    dates = cftime.num2date(numpy.arange(32).reshape(16, 2) / 24, DAYS, calendar)
    paths = [
        write(n, cftime.date2num(dates[n], unit, calendar), units=unit, calendar=calendar)
        for n, unit in enumerate(units)
    ]
    assert not refusal(paths)
    assert "jumps" in refusal(paths[::2])


def test_months_and_packing_may_differ_per_file():
    for n in range(3):
        write(n, range(12), "i2", units=f"months since 200{n}-1-1", scale_factor=0.5**n)
    assert not refusal("*.nc")
    assert "jumps" in refusal("[02].nc")
    assert not refusal(["0.nc", write("days", [0], units=DAYS)])


@pytest.mark.parametrize(
    "times, units",
    [
        ([[2018363, 2018364, 2018365], [2019001, 2019002]], ["", ""]),
        ([[58, 59], [100, 101]], ["HHMM", "HHMM"]),
        ([[0, 1, 2], [0, 1, 2]], ["", ""]),
        ([[0], [0]], ["hours", "hours"]),
        ([[364, 365], [1, 2]], ["", ""]),
        ([[0, 1], [0, 1]], ["days since 20200101", "days since 20200103"]),
        ([[0, 1], [0, 1]], ["days since 01-01-2020", "days since 03-01-2020"]),
        ([[0, 1], [0, 1]], ["hours since 2020-01-01 0600", "hours since 2020-01-01 0800"]),
        ([[0, 1], [1e308, 1.1e308]], [DAYS, DAYS]),
    ],
)
def test_a_coordinate_that_may_be_right_is_quiet(times, units):
    assert not refusal([write(n, times[n], units=units[n]) for n in range(2)])


def test_the_names_decide_if_the_coordinate_starts_again():
    for name in 1, 2, 10:
        write(name, [0, 1])
    assert refusal("*.nc").startswith("windows continue")


@pytest.mark.parametrize(
    "parts",
    [
        [[0, 1], [], [2, 3]],
        [[0, 0.1, 0.4], [1.4, 2, 2.2], [2.21, 3]],
        [[20200130, 20200131], [20200201, 20200202], [20200203]],
        numpy.split(1.6e9 + 60 * STEPS.astype("f4"), 3),
    ],
)
def test_a_right_coordinate_overrules_the_names(parts):
    for name, times in zip([1, 10, 2], parts, strict=True):
        write(name, times, getattr(times, "dtype", "f8"))
    assert not refusal("*.nc")


def test_the_error_names_files_that_a_window_joins():
    paths = [write("a", [0, 1], units="s"), write("b", []), write("c", [7, 8, 9], units="s")]
    with pytest.raises(UsageError, match=r"a.nc' \(1.0 s\) into .*c.nc' \(7.0 s\).*across_files"):
        options = {"window": (0, 1), "stage": "local"}
        threaded.run(2, lambda comm: mt.HDF5Dataset(paths, "t", comm=comm, **options))
    assert not refusal(paths, across_files=False)
    assert not any(refusal(paths, window=each) for each in [None, [1], (2, 3), (-4, -3)])


def test_a_dimension_scale_counts_only_while_it_is_usable():
    for name in "10", "2":
        with h5py.File(f"{name}.h5", "w") as file:
            file["x"] = file["s"] = [0.0, 1.0] if name == "2" else [2.0, 3.0]
            file["x"].dims[0].attach_scale(file["s"])
        with netCDF4.Dataset(f"{name}.nc", "w") as file:
            file.createDimension("t", 2)
            file.createVariable("x", "f4", "t")[:] = 0
    assert "backwards" in refusal("*.h5", "x")
    with h5py.File("2.h5", "r+") as file:
        file["s"][:] = 0
    with h5py.File("10.h5", "r+") as file:
        file["y"] = [0, 1]
        file["y"].attrs["DIMENSION_LIST"] = "malformed"
    assert not refusal(["10.h5"] * 2, "y")
    unusable = [write("n10", [5, numpy.nan]), write("n2", [0, 1])]
    for text in refusal("*.h5", "x"), refusal("[12]*.nc", "x"), refusal(unusable):
        assert text.startswith("windows continue")


def test_files_of_one_sample_are_compared_by_their_date(monkeypatch):
    for n in range(8):
        with netCDF4.Dataset(write(n, [10, 20], units="degrees_north"), "a") as file:
            file["group/x"].coordinates = "start valid"
            for name, role, day in ("start", "forecast_reference_time", 0), ("valid", "time", n):
                scalar = file["group"].createVariable(name, "i4")
                scalar[...], scalar.units, scalar.standard_name = day, DAYS, role
    assert "jumps" in refusal("[!3].nc", sample_per_file=True)
    assert "backwards" in refusal(["1.nc", "0.nc"], sample_per_file=True)
    assert not refusal("*.nc", "t", sample_per_file=True)
    monkeypatch.setattr("mpitrain.data.hdf5.MAX_CHECKED_FILES", 3)
    assert not refusal("*.nc", sample_per_file=True)


@pytest.mark.parametrize(
    "names",
    [
        "t1 t2 t10",
        "nov2020 dec2020 jan2021 feb2021",
        "30jan 31jan 01feb 02feb",
        "m1/t0 m1/t1 m2/t0 m2/t1 m10/t0",
        "t0_m1 t1_m1 t0_m2 t1_m2",
        "30-12-2020 31-12-2020 01-01-2021 02-01-2021",
        "31122020 01012021 31012021 01022021",
        "123120 010121 010221",
        "t0.125 t0.25 t0.5 t1.0",
        "run1.9 run1.10 run1.11",
        "t-2 t-1 t0 t1",
        "month11 month12 month01",
        "part1_job907 part2_job35",
    ],
)
def test_names_in_a_possible_order_of_time_are_accepted(names):
    assert not find_backward_joins(names.split())


@pytest.mark.parametrize(
    ("names", "join"),
    [
        ("r2020010103 r2020010100 r2020010105", "r2020010103 r2020010100"),
        ("run1.0 run1.1 run1.10 run1.2", "run1.10 run1.2"),
        ("2020_1_1 2020_1_2 2020_10_1 2020_10_2 2020_2_1", "2020_10_2 2020_2_1"),
        ("d01_12 d02_00 d01_18 d02_06 d02_12 d03_00", "d02_00 d01_18"),
        ("31-12-2020 01-01-2021 03-01-2021 02-01-2021", "03-01-2021 02-01-2021"),
        ("10_oct 2_feb", "10_oct 2_feb"),
    ],
)
def test_names_that_run_backwards_are_found(names, join):
    assert find_backward_joins(names.split())[0] == tuple(join.split())


def test_a_given_list_is_judged_by_its_names_unless_a_coordinate_proves_its_order(monkeypatch):
    paths = [f"{name}.nc" for name in (5, 7, 3, 8, 1)]
    for day, path in enumerate(paths):
        write(path[:-3], [day], units=DAYS)
        with netCDF4.Dataset(path, "a") as file:
            file.createDimension("n", 1)
            file.createVariable("undated", "f4", "n")[:] = 0
    assert "7.nc' into" in refusal(paths, "undated")
    assert not refusal(paths)
    monkeypatch.setattr("mpitrain.data.hdf5.MAX_CHECKED_FILES", 3)
    assert not refusal(paths, sample_per_file=True)
