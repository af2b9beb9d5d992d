"""Attaches a compressor or a synchronizer to a DDP or FSDP2 model. Read `registered` first."""
