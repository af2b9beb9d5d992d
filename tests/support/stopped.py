"""A stand-in for the ranks of a Sampler."""

from dataclasses import dataclass


@dataclass
class Place:
    rank: int = 0
    size: int = 1
