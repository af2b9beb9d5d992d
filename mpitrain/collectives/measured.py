"""A measured table: which algorithm was fastest on this machine; what the tuner writes as JSON.

    {"measured": {"when": "2026-01-31", "where": "2 nodes of ...", "how": "mpitrain tune ..."},
     "machine": {"intra": [alpha, beta], "inter": [alpha, beta], "gamma": gamma, "adapters": 1},
     "best": {"all_reduce": [[ranks, nodes, bytes_upto, name], ...], ...},
     "aware": ["intra"], "mapped": false, "gates": false,
     "aware_with": {"library": "Open MPI v5.0.8, ...", "path": "/.../libmpi.so", "UCX_TLS": "all"}}

A row of best: on so many ranks on so many nodes, `name` was fastest for messages up to `bytes_upto`
bytes, null for all longer ones; `name` is a row of the collective's table, or library. What may be
left out: `aware`, the kinds of link on which MPI takes pointers to device memory, `mapped`, whether
the ranks of a node can map each other's, and `gates`, whether a device's streams can wait for the
host. `aware_with` is the MPI library and the variables with which these were verified; see
`comm.tuned_transports`. `nccl_failure`, which only a preflight writes, says why NCCL is not to be
used. Seconds, seconds a byte. Nothing here reads a file: the caller parses it.
"""

from dataclasses import dataclass

from mpitrain.collectives.machine import Link, Machine

PROVENANCE = ("when", "where", "how")
LINKS = ("intra", "inter")  # within a node, between nodes


@dataclass(frozen=True)
class Measured:
    """A validated table; `provenance` is three texts, `best` sorted rows with their collective."""

    provenance: tuple
    machine: Machine
    best: tuple  # (collective, ranks, nodes, bytes_upto or infinity, name)
    aware: tuple = ()
    mapped: bool = False
    gates: bool = False
    aware_with: tuple = ()  # sorted (name, text)
    nccl_failure: str = ""

    def takes_pointers(self, nodes):
        """Say whether MPI takes pointers to device memory on all links between ranks on `nodes`."""
        apart = {"inter"} if len(set(nodes)) > 1 else set()
        together = {"intra"} if len(set(nodes)) < len(nodes) else set()
        return apart | together <= set(self.aware)

    def find(self, collective, ranks, nodes, nbytes):
        """Return the name measured best, or None if these ranks were not measured."""
        for row in self.best:
            if row[:3] == (collective, ranks, nodes) and nbytes <= row[3]:
                return row[4]
        return None


def measured(document, table):
    """Return the Measured of a parsed JSON document; raises ValueError naming the wrong value.

    table: {collective: names}, as `collectives.TABLE` is.
    """
    parts = {"measured": dict, "machine": dict, "best": dict}
    _check_keys("table", document, parts,
                may=("aware", "aware_with", "mapped", "gates", "nccl_failure"))
    if not isinstance(failure := document.get("nccl_failure", ""), str):
        raise ValueError(f"nccl_failure={failure!r}: a string is expected")
    aware = document.get("aware", [])
    if not isinstance(aware, list) or not all(kind in LINKS for kind in aware):
        raise ValueError(f"aware={aware!r}: a list of {', '.join(LINKS)} is expected")
    setup = document.get("aware_with", {})
    if not isinstance(setup, dict) or not all(isinstance(text, str) for text in setup.values()):
        raise ValueError(f"aware_with={setup!r}: an object of strings is expected")
    for name in ("mapped", "gates"):
        if not isinstance(document.get(name, False), bool):
            raise ValueError(f"{name}={document[name]!r}: true or false is expected")
    for name, kind in parts.items():
        if not isinstance(document[name], kind):
            raise ValueError(f"{name}={document[name]!r}: an object is expected")
    about = document["measured"]
    _check_keys("measured", about, PROVENANCE)
    for name in PROVENANCE:
        if not isinstance(about[name], str) or not about[name].strip():
            raise ValueError(f"measured.{name}={about[name]!r}: say {name} it was measured")
    rows = []
    for collective, entries in document["best"].items():
        if collective not in table:
            raise ValueError(f"best has {collective!r}: choose one of {', '.join(table)}")
        if not isinstance(entries, (list, tuple)):
            raise ValueError(f"best.{collective}={entries!r}: a list of rows is expected")
        rows += [_row(collective, place, entry, table[collective])
                 for place, entry in enumerate(entries)]
    return Measured(tuple(about[name] for name in PROVENANCE), _machine(document["machine"]),
                    tuple(sorted(rows)), tuple(aware), document.get("mapped", False),
                    document.get("gates", False), tuple(sorted(setup.items())), failure)


def _row(collective, place, entry, names):
    where = f"best.{collective}[{place}]"
    if not isinstance(entry, (list, tuple)) or len(entry) != 4:
        raise ValueError(f"{where}={entry!r}: give [ranks, nodes, bytes_upto, name]")
    ranks, nodes, upto, name = entry
    if not _whole(ranks) or ranks < 1:
        raise ValueError(f"{where}: ranks={ranks!r}: give a whole number above 0")
    if not _whole(nodes) or not 1 <= nodes <= ranks:
        raise ValueError(f"{where}: nodes={nodes!r}: {ranks} ranks are on 1 to {ranks} nodes")
    if upto is not None and (not _whole(upto) or upto < 0):
        raise ValueError(f"{where}: bytes_upto={upto!r}: give a number of bytes, or null")
    if name not in ("library", *names):
        raise ValueError(f"{where}: name={name!r}: choose one of library, {', '.join(names)}")
    return collective, ranks, nodes, float("inf") if upto is None else upto, name


def _machine(document):
    _check_keys("machine", document, ("intra", "inter", "gamma", "adapters"))
    links = {}
    for kind in LINKS:
        pair = document[kind]
        if not isinstance(pair, (list, tuple)) or len(pair) != 2 or not all(map(_price, pair)):
            raise ValueError(f"machine.{kind}={pair!r}: give [alpha, beta] in seconds, not below 0")
        links[kind] = Link(*map(float, pair))
    if not _price(document["gamma"]):
        raise ValueError(f"machine.gamma={document['gamma']!r}: give seconds a byte, not below 0")
    if not _whole(document["adapters"]) or document["adapters"] < 1:
        raise ValueError(f"machine.adapters={document['adapters']!r}: give a whole number above 0")
    return Machine(gamma=float(document["gamma"]), adapters=document["adapters"], **links)


def _check_keys(where, document, keys, may=()):
    if not isinstance(document, dict) or set(document) - set(may) != set(keys):
        raise ValueError(f"{where}={document!r}: an object of {', '.join(keys)} is expected")


def _whole(value):
    return isinstance(value, int) and not isinstance(value, bool)


def _price(value):
    number = isinstance(value, (int, float)) and not isinstance(value, bool)
    return number and 0 <= value < float("inf")
