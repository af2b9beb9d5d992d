"""The measured table as a rules file for Open MPI's component tuned: what else runs there profits.

    export OMPI_MCA_coll_tuned_use_dynamic_rules=1
    export OMPI_MCA_coll_tuned_dynamic_rules_filename=/path/of/file

Its algorithms are Open MPI's own. Where the measured best is a row of ours with a counterpart there
the rule names the counterpart; where it was the library, the rule is 0: Open MPI's own decision.
Where it has no counterpart (direct on one node is our exchange through slots, hierarchical needs
to know the nodes), the cost model on the measured Machine picks among those that have one.

The file, numbers with # comments: the number of collectives; of each its identity, the number of
communicator sizes; of each the size, the number of rules; of each from how many bytes it holds,
the algorithm, a fan-out (0: the default), the bytes of a segment (0: none). The first rule must be
from 0 bytes. A communicator takes the rules of the next smaller size in the file.
Source: Open MPI documentation, Tuning collectives; ompi/mca/coll/base/coll_base_functions.h.
"""

from mpitrain.collectives import TABLE

SEGMENT = 64 << 10  # bytes of a segment in pipelines
# collective: its identity there, and our row: (its algorithm there, segment)
COUNTERPARTS = {
    "all_gather": (0, {"ring": (4, 0), "rabenseifner": (3, 0)}),
    "all_reduce": (2, {"ring": (4, 0), "recursive_doubling": (3, 0), "rabenseifner": (6, 0),
                       "tree": (2, 0)}),
    "broadcast": (7, {"ring": (3, SEGMENT), "tree": (6, 0), "direct": (1, 0)}),
    "reduce": (11, {"ring": (3, SEGMENT), "tree": (5, 0), "direct": (1, 0)}),
    "reduce_scatter": (12, {"ring": (3, 0), "rabenseifner": (2, 0)}),
}
LIBRARY = (0, 0)
STEPS = [4 ** power for power in range(2, 16)]  # bytes at which the cost model is asked


def rules(measured):
    """Return the text of the rules file for a Measured. Pure."""
    sections = []
    for collective, (identity, known) in COUNTERPARTS.items():
        sizes = sorted({row[1] for row in measured.best if row[0] == collective})
        if not sizes:
            continue
        lines = [f"{identity}  # {collective}", f"{len(sizes)}  # communicator sizes"]
        for size in sizes:
            found = list(_rules(measured, collective, size, known))
            lines += [f"{size}  # ranks", f"{len(found)}  # rules"]
            lines += [f"{start} {algorithm} 0 {segment}  # {name}"
                      for start, (algorithm, segment), name in found]
        sections.append("\n".join(lines))
    when, where, how = measured.provenance
    head = [f"# {when}, {where}: {how}", f"{len(sections)}  # collectives"]
    return "\n".join([*head, *sections, ""])


def _rules(measured, collective, size, known):
    """Yield (from how many bytes, (algorithm there, segment), our row) for `size` ranks."""
    start, last = 0, None
    nodes = max(row[2] for row in measured.best if row[:2] == (collective, size))
    for _, _, _, upto, name in (row for row in measured.best
                                if row[:3] == (collective, size, nodes)):
        if name in known or name == "library":
            found = [(start, name)]
        else:
            found = [(nbytes, _cheapest(measured, collective, size, nodes, nbytes, known))
                     for nbytes in (start, *(step for step in STEPS if start < step <= upto))]
        for nbytes, name in found:
            if name != last:
                yield nbytes, LIBRARY if name == "library" else known[name], name
            last = name
        start = upto + 1


def _cheapest(measured, collective, size, nodes, nbytes, known):
    placed = tuple(rank * nodes // size for rank in range(size))
    return min(known, key=lambda name: TABLE[collective][name].cost(
        size, max(nbytes, 1), measured.machine, placed))
