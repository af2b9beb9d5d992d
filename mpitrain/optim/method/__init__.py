"""The compressor and the synchronizer of one model. Read `method` first."""
