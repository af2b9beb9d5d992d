"""The HDF5 file format, and the encoding of tensors and Python values. Read `layout` first."""
