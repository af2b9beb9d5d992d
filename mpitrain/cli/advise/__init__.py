"""The command `mpitrain advise`: which schedule, compressor or synchronizer pays, or none."""
