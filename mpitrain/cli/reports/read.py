"""Read what `mpitrain.trace` wrote: every rank's spans and facts. A torn last line is left out."""

import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from mpitrain.cli.reports.steps import ddp_waits
from mpitrain.errors import UsageError


class Span(NamedTuple):
    """Something that lasted from `begin` to `end`, in seconds of its rank's clock."""

    track: str
    name: str
    begin: float
    end: float
    about: dict


@dataclass
class Rank:
    """What one rank's file holds."""

    rank: int
    size: int
    host: str
    events: list                                 # as in the file
    spans: list = field(default_factory=list)    # of Span
    facts: dict = field(default_factory=dict)    # name: what `trace.note` was told
    torn: bool = False                           # the file does not end as it should

    def on(self, track):
        """Return the spans of one track."""
        return [span for span in self.spans if span.track == track]


def ranks(directory):
    """Return the Rank of every file in `directory`, by number. Raises UsageError if none is."""
    paths = [path for path in Path(directory).glob("rank-*.json")
             if re.fullmatch(r"rank-\d+\.json", path.name) and path.is_file()]
    texts = {path.name: path.read_text() for path in paths}
    found = sorted((rank_of(text, name) for name, text in texts.items()
                    if text.strip()),  # one that a full disk or a kill has left empty tells nothing
                   key=lambda rank: rank.rank)
    if not found:
        raise UsageError(f"{str(directory)!r} holds no trace: rank-N.json is expected; record one "
                         "with MPITRAIN_TRACE=DIR or mpitrain.init(trace=DIR)")
    return found


def rank_of(text, name):
    """Return the Rank that the text of a file tells of; raises UsageError naming the file."""
    events, torn = events_of(text)
    run = next((event["args"] for event in events if event["name"] == "run"), None)
    if run is None:
        raise UsageError(f"{name}: not an mpitrain trace: it has no 'run' event with the rank")
    tracks = {event["tid"]: event["args"]["name"] for event in events
              if event["name"] == "thread_name"}
    rank = Rank(run["rank"], run["size"], run["host"], events, facts={"run": run}, torn=torn)
    for event in events:
        begin = event.get("ts", 0.0) * 1e-6
        if event["ph"] == "X":
            rank.spans.append(Span(tracks[event["tid"]], event["name"], begin,
                                   begin + event["dur"] * 1e-6, event["args"]))
        elif event["ph"] == "i":
            rank.facts[event["name"]] = event["args"]
    rank.spans += ddp_waits(rank)
    return rank


def events_of(text):
    """Return the events in a file, one a line, and whether its end is missing."""
    try:
        return json.loads(text), False
    except ValueError:
        events = []
    for line in text.splitlines():
        try:
            event = json.loads(line.strip().rstrip(","))
        except ValueError:
            continue
        if isinstance(event, dict) and "ph" in event:
            events.append(event)
    return events, True
