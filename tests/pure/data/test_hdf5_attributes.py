"""HDF5Dataset gives the values that a file's own library gives, or says why it does not."""

import os
import pickle
from unittest.mock import patch

import h5py
import numpy
import pytest
import torch
from packaging.version import Version
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.comm import threaded
from mpitrain.data.hdf5_files import FileLayout
from mpitrain.errors import UsageError

with patch.dict(os.environ):  # it sets HDF5_PLUGIN_PATH, which would give other tests its filters
    import netCDF4

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def write(path, values, dtype="i2", **attributes):
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=numpy.array(values, dtype)).attrs.update(attributes)
    return path


def read(paths, key="x", **options):
    dataset = mt.HDF5Dataset(paths, key, **options)
    return torch.stack(dataset.__getitems__(range(len(dataset)))).numpy()


def add_random_variable(file, name, rng):
    code = rng.choice(["i1", "u1", "i2", "u2", "i4", "u4", "i8", "u8", "f4", "f8"])
    values = rng.integers(-100, 100, 12).astype(code)
    values[0] = netCDF4.default_fillvals[code]
    real = rng.choice([numpy.float32, numpy.float64])
    fill = [None, False, values[1], numpy.nan if "f" in code else 0][rng.integers(4)]
    if fill is None and "1" in code and Version(netCDF4.__version__) < Version("1.7.6"):
        fill = False  # older versions mask a default fill in bytes too
    order, endian = [("<", "little"), (">", "big")][rng.integers(2)]
    variable = file.createVariable(name, order + code, "n", fill_value=fill, endian=endian)
    variable[:] = values
    choices = {
        "scale_factor": real(rng.uniform(-2, 2)),
        "add_offset": real(rng.uniform(-300, 300)),
        "missing_value": values[2 : rng.integers(3, 6)],
        "valid_min": values[6],
        "valid_max": values[7],
        "valid_range": numpy.sort(values[8:10]),
    }
    names = rng.choice(list(choices), rng.integers(1, 5), replace=False)
    variable.setncatts({name: choices[name] for name in names})
    if "_FillValue" in variable.ncattrs():  # versions of netCDF4 differ on an unsigned default
        variable.setncattr("_Unsigned", rng.choice(["true", "false"]))


@pytest.mark.long
def test_decoding_agrees_with_netcdf4_on_random_variables(tmp_path):
    rng, path = numpy.random.default_rng(0), tmp_path / "a.nc"
    with netCDF4.Dataset(path, "w") as file:
        file.createDimension("n", 12)
        for number in range(100):
            add_random_variable(file, f"v{number}", rng)
    with netCDF4.Dataset(path) as file:
        for name, variable in file.variables.items():
            found, expected = read(path, name, decode=True), variable[:]
            expected = expected.astype(expected.dtype if expected.dtype.kind == "f" else "f8")
            numpy.testing.assert_array_equal(found, expected.filled(numpy.nan), str(variable))


def test_default_fills_and_bare_dimensions_of_netcdf(tmp_path):
    with netCDF4.Dataset(path := tmp_path / "a.nc", "w") as file:
        file.createDimension("n", 2)
        file.createVariable("x", "f4", "n")[0] = 1
        file.createVariable("label", "i4", "n")[0] = 1
        file.createVariable("pixel", "u1", "n")[:] = 255
    numpy.testing.assert_array_equal(read(path, decode=True), [1, numpy.nan])
    assert read(path, "pixel", decode=True).tolist() == [255, 255]
    assert read(path, decode=False)[1] == netCDF4.default_fillvals["f4"]
    with pytest.raises(UsageError, match="'x' has missing values.*decode=True"):
        read(path)
    with pytest.raises(UsageError, match="'label' has missing values.*-2147483647"):
        read(path, "label", decode=True)
    with pytest.raises(UsageError, match="netCDF dimension without values"):
        read(path, "n")


def test_each_file_is_decoded_by_its_own_attributes(tmp_path):
    paths = [
        write(tmp_path / "a", [10], scale_factor=0.5, add_offset=280, units="K"),
        write(tmp_path / "b", [-56], "i1", _Unsigned="true", add_offset=numpy.float32(85)),
        write(tmp_path / "c", [285], "f4", units=numpy.bytes_("K")),
    ]
    options = {"decode": True, "stage": tmp_path / "local"}
    dataset = threaded.run(2, lambda comm: mt.HDF5Dataset(paths, "x", comm=comm, **options))[1]
    copy = pickle.loads(pickle.dumps(dataset))
    (found,) = DataLoader(copy, 3, num_workers=1, multiprocessing_context="fork", timeout=60)
    assert found.tolist() == [285] * 3
    assert {sample.dtype for sample in dataset} == {torch.float64}
    with pytest.raises(UsageError, match=r"but int16 \(2,\)"):
        read([*paths, write(tmp_path / "d", [[1, 2]])], decode=True)


@pytest.mark.parametrize("name", ["scale_factor", "add_offset"])
def test_packed_values_need_decode_and_as_stored_the_same_packing(tmp_path, name):
    paths = [write(tmp_path / f"{value}", [7], **{name: value}) for value in (2, 2.0, 2.05)]
    with pytest.raises(UsageError, match=f"{name}.*decode=True.*decode=False"):
        mt.HDF5Dataset(paths[0], "x")
    assert read(paths[:2], decode=False).tolist() == [7, 7]
    with pytest.raises(UsageError, match=rf"{name}=\[2\] in .* but {name}=\[2.05\]"):
        read(paths, decode=False)


@pytest.mark.parametrize("name, value", [("_FillValue", 9), ("missing_value", 9), ("valid_max", 8)])
def test_a_missing_value_needs_decode_only_when_it_is_read(tmp_path, name, value):
    paths = [write(tmp_path / "a", [7, 9], **{name: value}), write(tmp_path / "b", [5])]
    dataset = mt.HDF5Dataset(paths, "x")
    assert (dataset[0], dataset[2]) == (7, 5)
    with pytest.raises(UsageError, match=f"missing values, by its {name}.*decode=True"):
        dataset[1]
    with pytest.warns(UserWarning, match="but no packing or fill value"):
        assert read(paths, decode=False).tolist() == [7, 9, 5]


def test_attributes_that_change_nothing_are_accepted(tmp_path):
    same = [{}, {"_FillValue": numpy.nan}, {"_FillValue": [numpy.nan], "scale_factor": 1.0}]
    paths = [write(tmp_path / f"{n}", [7], "f4", **each) for n, each in enumerate(same)]
    assert read(paths).tolist() == [7] * 3


@pytest.mark.parametrize("decode", [None, True])
@pytest.mark.parametrize("name", ["units", "value_type"])
def test_different_units_are_refused(tmp_path, decode, name):
    units = "datetime64[s]", "datetime64[ns]"
    paths = [write(tmp_path / unit, [7], **{name: unit}) for unit in units]
    with pytest.raises(UsageError, match=r"has units .*\[s\]' in .* but units .*\[ns\]'"):
        read(paths, decode=decode)


def test_pandas_frames_must_have_the_same_columns(tmp_path):
    for name, columns in {"a": [b"u", b"v"], "b": [b"u", b"v"], "c": [b"v", b"u"]}.items():
        with h5py.File(tmp_path / name, "w") as file:
            file["block0_items"], file["block0_values"] = columns, [[1, 2]]
            file["block0_values"].attrs["transposed"] = True
    assert len(read(tmp_path / "[ab]", "block0_values")) == 2
    with pytest.raises(UsageError, match="pandas columns of 'block0_values' differ"):
        read(tmp_path / "*", "block0_values")


def test_a_virtual_dataset_that_mixes_units_is_refused(tmp_path):
    layout = h5py.VirtualLayout((2,), "i2")
    for row, units in enumerate(["K", "degC"]):
        layout[row] = h5py.VirtualSource(write(tmp_path / units, [7], units=units), "x", (1,))
    with h5py.File(tmp_path / "all", "w") as file:
        file.create_virtual_dataset("x", layout)
    with pytest.raises(UsageError, match=r"mixes units \['K', 'degC'\].*different_files"):
        read(tmp_path / "all")
    write(tmp_path / "degC", [7], units="kelvin")
    read(tmp_path / "all")


def test_what_cannot_be_decoded_is_named(tmp_path):
    with pytest.warns(UserWarning, match="missing_value.*ignored"):
        assert read(write(tmp_path / "a", [7], missing_value=7.5), decode=True) == 7
    for scale in "2", [2, 3]:
        with pytest.raises(UsageError, match="scale_factor.*not one number"):
            read(write(tmp_path / "b", [7], scale_factor=scale), decode=True)
    with pytest.raises(UsageError, match="decode='no': give"):
        read(tmp_path / "a", decode="no")
    for placeholder in {"MATLAB_empty": 1}, {"shape": "(I0", "value_type": "int64"}:
        with pytest.raises(UsageError, match="an empty array"):
            read(write(tmp_path / "c", [0, 3], **placeholder))


@pytest.mark.parametrize(
    "attributes, message",
    [
        ({"MATLAB_class": numpy.bytes_("int16")}, r"MATLAB int16 array of size \(2, 1\)"),
        ({"PSEUDOATOM": "object"}, "pickled objects"),
        ({"values_block_0_meta": "category"}, "pandas categories"),
    ],
)
def test_conventions_of_other_libraries_get_a_warning(tmp_path, attributes, message):
    path = write(tmp_path / "a", [[1, 2]], **attributes)
    assert read(path, decode=False).tolist() == [[1, 2]]
    for decode in None, True:
        with pytest.warns(UserWarning, match=message):
            read(path, decode=decode)


def test_the_advice_for_latin_1_works(tmp_path):
    path = write(tmp_path / "a", [b"caf\xe9"], "S4")
    with pytest.warns(UserWarning, match="not UTF-8") as caught:
        mt.HDF5Dataset(path, "x")[0]
    transform = eval("lambda text: " + str(caught[0].message).split("`")[1])
    assert mt.HDF5Dataset(path, "x", transform, decode=False)[0] == "café"


def test_packing_that_changes_later_is_refused(tmp_path):
    dataset = mt.HDF5Dataset(write(tmp_path / "a", [7]), "x")
    write(tmp_path / "a", [7], scale_factor=2)
    with pytest.raises(OSError, match="packing.* changed after"):
        dataset[0]


def test_a_dataset_pickled_without_encodings_stays_raw(tmp_path):
    dataset = mt.HDF5Dataset(write(tmp_path / "a", [7], scale_factor=2), "x", decode=False)
    del dataset._wants_raw, dataset._decoded_dtypes, dataset._comparison
    del dataset._sample_per_file, dataset._row_offsets, dataset._row_starts
    dataset._layouts = [FileLayout(*dataset._layouts[0][:5])]
    assert pickle.loads(pickle.dumps(dataset))[0] == 7


def test_a_dataset_pickled_without_shapes_keeps_the_stored_shape(tmp_path):
    with netCDF4.Dataset(tmp_path / "a", "w") as file:
        axes = file.createDimension("t", 1), file.createDimension("n", None)
        file.createVariable("x", "f4", axes)[0, :1] = 7
        file.createVariable("longer", "f4", axes)[0, :2] = 0
    dataset = mt.HDF5Dataset(tmp_path / "a", "x", pad=True)
    dataset._layouts = [dataset._layouts[0]._replace(types=("float32 (1,)",), shapes=())]
    assert dataset[0].tolist() == [7]


@pytest.mark.parametrize("version", ["CLASSIC", "64BIT_OFFSET", "64BIT_DATA"])
def test_netcdf_3_is_named_with_the_command_that_converts_it(tmp_path, version):
    netCDF4.Dataset(tmp_path / "a", "w", format=f"NETCDF3_{version}").close()
    with pytest.raises(UsageError, match="/a': it is netCDF-3.*nccopy -k nc4"):
        read(tmp_path / "a")


def test_a_masked_value_of_a_variable_without_prefill_is_refused(tmp_path):
    with netCDF4.Dataset(tmp_path / "a", "w") as file:
        file.createDimension("n", 1)
        file.createVariable("x", "i2", "n", fill_value=False)[0] = numpy.ma.masked
    with pytest.raises(UsageError, match="'x' has missing values.*-32767"):
        read(tmp_path / "a", decode=True)


def test_variables_are_as_long_as_their_unlimited_dimensions(tmp_path):
    with netCDF4.Dataset(path := tmp_path / "a", "w") as file:
        file.createDimension("t", None)
        file.createDimension("u", None)
        file.createVariable("t", "f8", "t")[:2] = 1
        file.createVariable("u", "f8", "u")[:3] = 1
        file.createVariable("other/longest", "f4", "t")[:4] = 1
        file.createVariable("g/short", "i2", ("t", "u"), fill_value=-9)[1, 1] = 5
        file.createVariable("g/never", "f4", ("u", "t"))
        file.createVariable("g/unfilled", "f4", "t", fill_value=False)[0] = 1
        file.createVariable("text", str, "t")[0] = "a"
        file.createVariable("ragged", file.createVLType("i4", "ints"), "t")
    for key in "t", "g/short", "g/never", "g/unfilled":
        with netCDF4.Dataset(path) as file:
            # Element by element: netCDF misplaces the values of a slice with two short axes.
            values = [file[key][at].astype("f8") for at in numpy.ndindex(file[key].shape)]
            expected = numpy.ma.stack(values).filled(numpy.nan).reshape(file[key].shape)
        numpy.testing.assert_array_equal(read(path, key, decode=True, pad=True), expected)
    dataset = mt.HDF5Dataset(path, ["text", "ragged"], pad=True)
    found = [(text, len(ragged)) for text, ragged in dataset]
    assert found == [("a", 0), ("", 0), ("", 0), ("", 0)]


def test_a_dimension_scale_outside_netcdf_does_not_extend_an_array(tmp_path):
    with h5py.File(tmp_path / "a", "w") as file:
        scale = file.create_dataset("t", data=range(3), maxshape=(None,))
        file.create_dataset("x", data=[7], maxshape=(None,)).dims[0].attach_scale(scale)
    assert read(tmp_path / "a").tolist() == [7]


@pytest.mark.parametrize(
    "first, same, unknown, different",
    [
        ("K", "degrees_Kelvin", "mK", "degC"),
        ("m s**-1", "metres/second", "ms-1", "m s^-2"),
        ("kg m-2 s-1", "kg/m2/s", "kg/m2s", "kg m-2"),
        ("hPa", "millibars", "100 Pa", "Pa"),
        ("kg kg-1", "1", "(0 - 1)", "g/kg"),
        ("mm", "millimeter", "Mm", "m"),
        ("d since 1-1-1", "days since 0001-01-01T00:00:0.0Z", "d since 1-1-1 +1", "d since 1-1-2"),
    ],
)
def test_units_are_equal_unknown_or_different(tmp_path, first, same, unknown, different):
    def join(*units):
        return read([write(tmp_path / f"{n}", [7], units=each) for n, each in enumerate(units)])

    join(first, same, "")
    with pytest.warns(UserWarning, match="/0' but units .*/1'; if they differ"):
        join(first, unknown)
    with pytest.raises(UsageError, match="/1' but units .*/2'"):
        join(unknown, first, different)


@pytest.mark.parametrize("nest", [numpy.dtype, lambda enum: [("a", enum, 2)], h5py.vlen_dtype])
def test_the_names_of_an_enum_must_agree(tmp_path, nest):
    def join(**second):
        for name, names in ("a", {"cat": 0, "dog": 1}), ("b", second):
            with h5py.File(tmp_path / name, "w") as file:
                file.create_dataset("x", (1,), nest(h5py.enum_dtype(names)))
        with patch("mpitrain.data.hdf5_storage._is_allocated", lambda _: True):
            return mt.HDF5Dataset(tmp_path / "*", "x", decode=True)

    earlier = join(dog=1, cat=0)
    join(cat=0, dog=1, fox=2)
    with pytest.raises(UsageError, match="enum value 1 .* is 'dog' in .*/a' but 'fox' in .*/b'"):
        join(cat=0, fox=1)
    with pytest.raises(UsageError, match="enum name 'dog' .* is 1 in .* but 2"):
        join(cat=0, dog=2)
    with pytest.raises(OSError, match="/b' changed"):
        earlier[1]


def test_opaque_tags_must_agree(tmp_path):
    for tag in "jpeg", "png":
        kind = h5py.h5t.create(h5py.h5t.OPAQUE, 4)
        kind.set_tag(tag.encode())
        with h5py.File(tmp_path / tag, "w") as file:
            h5py.h5d.create(file.id, b"x", kind, h5py.h5s.create_simple((1,)))
    with pytest.raises(UsageError, match="opaque tag of 'x' is b'jpeg' in .* but b'png'"):
        read(tmp_path / "*")


def test_integers_stay_integers_while_none_is_missing(tmp_path):
    path = write(tmp_path / "a", [2**62 + 1], "i8", _FillValue=-100, valid_min=0)
    assert read(path, decode=True, keep_integers=True).tolist() == [2**62 + 1]
    paths = [path, write(tmp_path / "b", [3, -1], _FillValue=-1)]
    dataset = mt.HDF5Dataset(paths, "x", decode=True)
    assert {label.dtype for label in dataset} == {torch.float64} and dataset[2].isnan()


def test_a_missing_integer_that_is_found_late_makes_its_whole_batch_float(tmp_path, monkeypatch):
    monkeypatch.setattr("mpitrain.data.hdf5.PROBE_NBYTES", 0)
    paths = [write(tmp_path / f"{n}", [label], _FillValue=-1) for n, label in enumerate([3, -1])]
    dataset = mt.HDF5Dataset(paths, "x", decode=True, keep_integers=True)
    with pytest.warns(UserWarning, match="'x' is float32 in a batch with missing values"):
        present, missing = dataset.__getitems__([0, 1])
    assert present == 3 and present.dtype == torch.float32 and missing.isnan()
    assert dataset[0].dtype == torch.int16


def test_different_calendars_get_a_warning(tmp_path):
    paths = [write(tmp_path / name, [7], calendar=name) for name in ("noleap", "360_day")]
    with pytest.warns(UserWarning, match="calendar of 'x' is 'noleap' in .* but '360_day'"):
        read(paths)


@pytest.mark.parametrize(
    "name, values",
    [
        ("units", ["degC", "degrees Celsius"]),
        ("units", ["1/s", "s-1"]),
        ("units", ["W m-2", "W m**-2", "W m^-2"]),
        ("calendar", ["standard", "Gregorian"]),
        ("calendar", ["noleap", "365_day"]),
    ],
)
def test_synonyms_get_no_warning(tmp_path, name, values):
    read([write(tmp_path / f"{n}", [7], **{name: each}) for n, each in enumerate(values)])


@pytest.mark.parametrize(
    "name, values",
    [
        ("units", ["kg m-2", "kg C m-2"]),
        ("units", ["m3 m-3", "kg kg-1"]),
        ("flag_values", [[0, 1, 2], [0, 2, 1]]),
        ("flag_masks", [[1, 2], [1, 4]]),
    ],
)
def test_attributes_that_may_differ_in_meaning_get_a_warning(tmp_path, name, values):
    with pytest.warns(UserWarning, match=f"{name} .*if they differ in meaning"):
        read([write(tmp_path / f"{n}", [7], **{name: each}) for n, each in enumerate(values)])


def test_integers_with_a_fill_value_are_kept_unless_the_program_chooses_floats(tmp_path):
    paths = [write(tmp_path / name, [0, 64], "u1", _FillValue=255) for name in "ab"]
    assert read(paths, decode=True).dtype == "u1"
    assert read(paths, decode=True, keep_integers=True).dtype == "u1"
    assert read(paths, decode=True, keep_integers=False).dtype == "f4"
    assert read(write(tmp_path / "plain", [1]), decode=True, keep_integers=False).dtype == "i2"


def test_a_short_variable_warns_until_the_program_chooses(tmp_path):
    with netCDF4.Dataset(path := tmp_path / "a", "w") as file:
        file.createDimension("time")
        file.createVariable("time", "f4", "time")[:3] = range(3)
        file.createVariable("x", "f4", "time")[:2] = range(2)
    with pytest.warns(UserWarning, match=r"from shape \(2,\) to \(3,\); pass pad=False") as told:
        assert len(read([path, path], decode=True)) == 6
    assert len(told) == 1 and len(read(path, decode=True, pad=True)) == 3
    assert read([path, path], pad=False).tolist() == [0, 1, 0, 1]
    assert read(path, pad=False, sample_per_file=True).tolist() == [[0, 1]]
