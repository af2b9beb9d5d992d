"""The graphs and exchanges of `Gossip`."""
