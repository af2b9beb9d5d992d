"""`mpitrain prove`, `draw` and `simulate`: the table of collectives for people, without ranks."""
