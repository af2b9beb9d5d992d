"""The command `mpitrain advise`: recommends a schedule, compressor or synchronizer."""
