"""A compressor and a synchronizer, combined, and their state. Read `strategy` first."""
