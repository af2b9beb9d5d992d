"""Finds the tensors that a save takes for replicated but that differ between ranks.

A rank writes only its share of them, so reading all would cost more than the save on many ranks.
Of the parameters that training keeps equal and their optimizer state, the ranks compare a sample,
and every byte only if the samples differ. Buffers and other parameters are compared whole.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel

from mpitrain.checkpoint import inexact
from mpitrain.checkpoint.agree import on_all
from mpitrain.checkpoint.contents import dtensors, per_rank
from mpitrain.checkpoint.contents.names import clean, unwrapped
from mpitrain.checkpoint.contents.state import RankState
from mpitrain.checkpoint.format.layout import quoted
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.comm.comparison import compare_by_name
from mpitrain.errors import Disagreement, SaveFailed
from mpitrain.utils.checkpointable import optimizer_slots, traits_of
from mpitrain.utils.digests import differing_ranks, exact_digest, sketch_digest
from mpitrain.utils.dtensors import shard_position
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.protocols import Group
from mpitrain.utils.refusals import is_allowed
from mpitrain.utils.subclasses import data_of, is_quantized, plain_values

WHOLE_BYTES = 1 << 20  # tensors that take no more together are compared in full
RUNS, RUN_LENGTH = 64, 16  # the sample of a tensor: evenly spaced runs of so many elements
REPLICAS = "replicas"  # marks the group of one shard of HSDP
SUBMESH = "submesh"  # marks the group of one shard on a mesh that has only some of the ranks


class ShardGroup(NamedTuple):
    """The key of the DTensor shards that ranks with the same key should hold alike."""

    kind: str  # REPLICAS or SUBMESH
    first_path: str  # of the first tensor on the mesh; it stands for the mesh on all ranks
    position: str  # of the shards in the mesh


def samples(state: RankState, size: int, model: Any, optimizer: Any) -> dict[Any, int]:
    """Return a digest for each group of tensors that other ranks should hold too. Local."""
    if size == 1:
        return {}
    pairs = zip(state.entries, state.sources, strict=True)
    weights = {id(tensor) for entry, tensor in pairs if entry.path.startswith("/model/")}
    whole = _find_unsampled(state, _kept_equal(model, optimizer, size))
    groups = _group_tensors(state, size)
    return {group: _sample(values, weights, whole) for group, values in groups.items()}


def _group_tensors(state: RankState, size: int) -> dict[Any, list[Any]]:
    """Return the values that other ranks should hold too, under these keys:

    - "replicated": the tensors of which the save takes one copy
    - "buffers", or one of `per_rank.STATISTICS`: the model's buffers
    - a ShardGroup: this rank's shards on one mesh
    """
    groups: dict[Any, list[Any]] = {"replicated": [], "buffers": []}
    for name, value in state.buffers.items():
        groups.setdefault(_group_of(name), []).append(value)
    first_paths: dict[Any, str] = {}  # by mesh
    for entry, tensor in zip(state.entries, state.sources, strict=True):
        if entry.held == "all":
            groups["replicated"].append(tensor)
        elif entry.held == "shards":
            first_path = first_paths.setdefault(tensor.device_mesh, entry.path)
            group = _find_shard_group(tensor, first_path, size)
            if group is not None:
                groups.setdefault(group, []).append(dtensors.local_tensor(tensor))
    return groups


def _find_shard_group(tensor: Any, first_path: str, size: int) -> ShardGroup | None:
    """Return the group of a DTensor's shard; None on a one-dimensional mesh of all ranks."""
    mesh = tensor.device_mesh
    if mesh.size() < size:
        return ShardGroup(SUBMESH, first_path, position=str(mesh.get_coordinate()))
    if mesh.ndim > 1:
        return ShardGroup(REPLICAS, first_path, position=str(shard_position(tensor)))
    return None


def _find_unsampled(state: RankState, kept_equal: set[str]) -> set[int]:
    """Return the ids of the tensors to compare whole: buffers, and what nothing keeps equal."""
    ids = {id(tensor) for buffer in state.buffers.values() for tensor in data_of(buffer)}
    for entry, tensor in zip(state.entries, state.sources, strict=True):
        if entry.held == "all":
            _, part, name, *_ = entry.path.split("/")
            if part != "state" and name not in kept_equal:  # a method has averaged its state
                ids.add(id(tensor))
    return ids


def _kept_equal(model: Any, optimizer: Any, size: int) -> set[str]:
    """Return the quoted names of the parameters that DistributedOptimizer or DDP keeps equal."""
    if model is None:
        return set()
    traits = traits_of(optimizer)
    params = parameters_of(optimizer) if traits.communicates and traits.ranks == size else []
    ids = set(map(id, params))
    for ddp in model.modules():
        if isinstance(ddp, DistributedDataParallel) and ddp.process_group.size() == size:
            ignored = ddp.parameters_to_ignore
            ids |= {id(x) for name, x in ddp.module.named_parameters() if name not in ignored}
    named = unwrapped(model).named_parameters()
    return {quoted(clean(name)) for name, x in named if id(x) in ids and x.requires_grad}


def separate(comm: Group, state: RankState, sampled: list[dict[Any, int]]) -> list[str]:
    """Make `state` save per rank what differs, and return its paths. Collective.

    Buffers are not among the paths, because a forward pass may update them on each rank.

    sampled: The `samples` of all ranks.
    """
    groups = _find_differing_groups(sampled)
    _check_shards(groups)
    paths = _separate_replicated(comm, state) if "replicated" in groups else []
    _separate_buffers(comm, state, groups)
    return paths


def _find_differing_groups(sampled: list[dict[Any, int]]) -> set[Any]:
    """Return the groups whose digest is not the same on all ranks that have them."""
    digests = defaultdict(list)
    for of_rank in sampled:
        for group, digest in of_rank.items():
            digests[group].append(digest)
    return {group for group, by_rank in digests.items() if differing_ranks(by_rank)}


def _check_shards(differing_groups: set[Any]) -> None:
    """Report DTensors that differ, which cannot be saved per rank. Raises Disagreement."""
    shards = [group for group in differing_groups if isinstance(group, ShardGroup)]
    if any(group.kind == REPLICAS for group in shards):
        inexact.note(
            "the replicas differ, so it mixes their shards: check that the gradients are averaged "
            "over all replicas, and that all ranks make the same writes to the weights"
        )
    submesh_paths = [group.first_path for group in shards if group.kind == SUBMESH]
    if submesh_paths:
        raise Disagreement(
            f"the DTensors on the mesh of {min(submesh_paths)} differ from those of the same names "
            "on another mesh; give each stage or group of experts its own directory and comm"
        )


def _separate_replicated(comm: Group, state: RankState) -> list[str]:
    """Give each replicated tensor that differs a row per rank; return their paths. Collective.

    The tensor's own path then holds the values of rank 0.
    """
    tensors = {n: state.sources[n] for n, entry in enumerate(state.entries) if entry.held == "all"}
    paths = []
    for number in _compare(comm, tensors):
        entry = state.entries[number]
        rows = entry._replace(
            path=per_rank.TENSORS + entry.path, shape=(comm.size, *entry.shape), held="rows"
        )
        state.entries[number] = entry._replace(held="root")
        state.entries.insert(state.shared, rows)
        state.sources.insert(state.shared, tensors[number])
        paths.append(entry.path)
    return paths


def _separate_buffers(comm: Group, state: RankState, differing_groups: set[Any]) -> None:
    """Add a row per rank with the buffers that differ, if any do. Collective."""
    names = set()
    if "buffers" in differing_groups:
        names.update(_compare(comm, state.buffers))
    statistics = differing_groups.intersection(per_rank.STATISTICS)  # cheaper saved than compared
    names.update(name for name in state.buffers if _group_of(name) in statistics)
    if names or statistics:
        buffers = {name: value for name, value in state.buffers.items() if name in names}
        row = per_rank.Row(buffers, "/model")
        state.add_rows(per_rank.BUFFERS, row, comm.all_gather_object(row.nbytes))


def report(paths: list[str], model: Any, optimizer: Any, size: int) -> bool:
    """Log the `paths` of tensors that differ; warn, and return True, if replicas have diverged.

    Some parameters may be each rank's own, but not those that training keeps equal. Most of them
    may, as with experts, if the optimizer's state shows that an equal one is trained too.
    """
    named = () if model is None else unwrapped(model).named_parameters()
    trained = {quoted(clean(name)): param for name, param in named if param.requires_grad}
    differing = trained.keys() & {path.removeprefix("/model/") for path in paths}
    equal = [param for name, param in trained.items() if name not in differing]
    if len(differing) <= len(equal) or optimizer_slots(optimizer).keys() & equal:
        differing &= _kept_equal(model, optimizer, size)
    if not differing or is_allowed("different_models"):
        LOG.info("the ranks differ in %s, so each rank's values are saved", paths[0])
        return False
    LOG.warning(
        "the ranks differ in /model/%s (parameters that differ: %d), so each rank's values are "
        "saved. If they should be equal, check that the gradients are averaged; with a "
        "synchronizer, pass optimizer= too",
        min(differing),
        len(differing),
    )
    return True


def _group_of(buffer_name: str) -> str:
    kind = buffer_name.rpartition(".")[2]
    return kind if kind in per_rank.STATISTICS else "buffers"


def _compare(comm: Group, values: Mapping[Any, Any]) -> list[Any]:
    """Return the keys whose values are not those of rank 0 on some rank. Collective."""
    own: dict[Any, int] = {}
    on_all(comm, lambda: own.update({key: digest_of(x) for key, x in values.items()}), SaveFailed)
    different, missing = compare_by_name(own, comm)
    return sorted(different.keys() | missing)


def digest_of(value: Any) -> int:
    """Return the digest of any value in a state dict. Raises UsageError if it cannot be saved."""
    if is_quantized(value):  # it stays on its device
        return sketch_digest(value)
    if isinstance(value, torch.Tensor):
        return exact_digest(value)
    return per_rank.Row(value, "/model").digest


@torch.no_grad()
def _sample(values: list[Any], weights: set[int], whole: set[int]) -> int:
    """Return a digest of a part of each tensor, with few copies from a device.

    weights: The ids of the model's tensors. Of its matrices, such as embeddings, every row counts.
    whole: The ids of the tensors of which every element counts.
    """
    values = [plain_values(x) for value in values for x in data_of(value)]
    tensors = [value for value in values if isinstance(value, torch.Tensor)]
    others = [value for value in values if not isinstance(value, torch.Tensor)]
    small = sum(tensor.nbytes for tensor in tensors) <= WHOLE_BYTES
    pieces: dict[Any, list[torch.Tensor]] = {}
    for tensor in tensors:
        count = tensor.numel()
        if count > RUNS * RUN_LENGTH and id(tensor) in whole:
            others.append(tensor)
            continue
        if tensor.ndim == 2 and count and id(tensor) in weights:
            pieces.setdefault((tensor.device, tensor.dtype, "column"), []).append(tensor[:, 0])
        if not tensor.is_contiguous():  # in memory order, channels_last needs no copy
            dims = sorted(range(tensor.ndim), key=tensor.stride().__getitem__, reverse=True)
            tensor = tensor.permute(dims).contiguous()
        if count > RUNS * RUN_LENGTH and not small:
            tensor = tensor.as_strided((RUNS, RUN_LENGTH), ((count - RUN_LENGTH) // (RUNS - 1), 1))
        elif tensor.ndim != 1:
            tensor = tensor.view(count)
        pieces.setdefault((tensor.device, tensor.dtype, tensor.ndim), []).append(tensor)
    joined = [torch.cat(alike) for alike in pieces.values()]
    return exact_digest([digest_of(value) for value in others + joined])
