"""Divides the parameters into fragments, and exchanges the delta of each.

The *anchors* are the weights from which a round began. They are equal on all ranks. A rank's
*delta* is its weights minus the anchors. A `Replica` holds both for the parameters of a fragment.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, SupportsFloat

import torch

from mpitrain.comm.comparison import check_equal
from mpitrain.comm.replicas import average_tensors
from mpitrain.synchronizers.divided.replica import DividedReplica
from mpitrain.synchronizers.divided.transport import new_transports
from mpitrain.synchronizers.local_steps.drift import Drift, SampledNorm
from mpitrain.synchronizers.local_steps.outer_update import OuterUpdate
from mpitrain.synchronizers.local_steps.replica import (
    Flats,
    Replica,
    aliases,
    broadcast_anchors,
    clone,
    multiply,
    partition,
    trainable,
)
from mpitrain.synchronizers.rounds import Tools
from mpitrain.transports.compressed import CompressedTransport
from mpitrain.utils.dtensors import by_sharding


class Fragment:
    """The parameters whose deltas are sent together. `send` and `receive` are one exchange."""

    def __init__(
        self, index: int, replica: Replica, transport: CompressedTransport, outer: OuterUpdate
    ) -> None:
        self.index = index
        self.replica = replica
        self.transport = transport
        self.countdown = 0  # steps until the mean is applied; 0 if nothing is in flight
        self.drift = Drift()
        self._outer = outer
        self._own_delta: Flats = {}  # a copy of the one in flight, if the outer update needs it
        self._own_norm: SupportsFloat = 0.0  # of the delta in flight
        self._is_final = False  # see `send`

    def send(
        self,
        factor: float,
        final: bool,
        resting: Collection[int],
        postponed: Mapping[int, torch.Tensor],
    ) -> None:
        """Launch the average of `factor` times the ranks' deltas. Collective.

        `final`: the round ends early, and must leave all ranks with the same weights.
        For `resting` and `postponed`, see `Writes`.
        """
        replica, outer = self.replica, self._outer
        self._is_final = final
        with replica.in_use():
            # 1. The delta: how far this rank has moved from the anchors.
            replica.postpone(postponed)
            replica.compute_delta()
            replica.mark_resting(resting, keeps_unsent=outer.needs_own_delta and not final)
            self._own_norm = SampledNorm(replica.flats.values())
            if not final:
                self._own_delta = clone(replica.flats) if outer.needs_own_delta else {}
                outer.before_send(replica)

            # 2. The exchange, which replaces it by the mean delta. With a delay, training goes on.
            multiply(replica.flats, factor)
            outer.launch(replica, self.transport)

    def receive(self, apply: bool = True) -> None:
        """Wait for the mean delta, and `apply` it or discard it. Collective."""
        replica, outer = self.replica, self._outer
        own_delta, self._own_delta = self._own_delta, {}
        self.countdown = 0
        with replica.in_use():
            self.drift = Drift(self._own_norm, outer.wait(replica))
            if not apply:
                return

            # 3. The outer step, and 4. the write back to anchors and parameters.
            if self._is_final:
                outer.finish(replica)
            else:
                outer.apply(replica, own_delta)
            replica.share_params()


class Fragments:
    """Assigns the trainable parameters to `count` fragments, and keeps their anchors equal.

    An *order* is the parameter indices of one fragment. With `outer.division`, each rank of a node
    holds only its share of the anchors. `delayed`: training goes on during an exchange.
    """

    def __init__(self, tools: Tools, outer: OuterUpdate, count: int, delayed: bool) -> None:
        self.all: list[Fragment] = []  # empty until the first local step
        self._tools = tools
        self._outer = outer
        self._count = count
        self._division = outer.division
        self._in_place = outer.synchronizes and not delayed
        self._transports = self._create_transports(delayed)
        self._anchors_equal = False
        self._loaded_anchors: dict[int, torch.Tensor] = {}  # of a state saved within a round
        self._loaded_orders: list[list[int]] = []  # by which a node had divided these

    def _create_transports(self, delayed: bool) -> Sequence[Any]:
        tools = self._tools
        residuals = [self._outer.new_residuals() for _ in range(self._count)]
        if self._division:
            return new_transports(self._division, residuals, not delayed, tools.register_state)
        return [tools.new_transport(each) for each in residuals]

    @property
    def replicas(self) -> list[Replica]:
        return [fragment.replica for fragment in self.all]

    @property
    def indices(self) -> list[int]:
        return [index for fragment in self.all for index in fragment.replica.indices]

    def in_flight(self) -> list[Fragment]:
        return [fragment for fragment in self.all if fragment.countdown]

    # -- before the first local step -------------------------------------------------------------

    def set_anchors(self) -> None:
        """Assign the parameters, and anchor them at their values or at those of a load. Local."""
        orders = self._choose_orders()
        if self._division:
            self._division.divide(orders)
        self._outer.prepare(orders)  # frees memory, so it comes first
        if not self.all:
            self.all = [
                Fragment(index, self._new_replica(order), self._transports[index], self._outer)
                for index, order in enumerate(orders)
            ]
        if self._outer.repartitions or self._division:
            self._repartition(orders)
        for replica in self.replicas:
            replica.load_anchors(self._loaded_anchors)
        self._anchors_equal = False  # a forward pass may have changed weights on each rank
        self._loaded_anchors = {}
        self._loaded_orders = []

    def _choose_orders(self) -> list[list[int]]:
        """Return the order of each fragment, for rounds that begin now."""
        if self._loaded_orders:
            return self._loaded_orders
        if self.all and not self._outer.repartitions:
            return [replica.indices for replica in self.replicas]
        tools = self._tools
        return partition(tools.params, self._find_trainable(), self._count, tools.shards.ids)

    def _find_trainable(self, known: Iterable[int] = ()) -> list[int]:
        params = self._tools.params
        # A fragment would take the outer step of another with the same memory for a local update.
        skipped = aliases(params) if self._count > 1 else ()
        return trainable(params, [*known, *skipped])

    def _new_replica(self, order: Sequence[int]) -> Replica:
        tools = self._tools
        if self._division:
            return DividedReplica(tools.params, order, self._in_place, self._division)
        return Replica(
            tools.params, tools.codecs, order, self._in_place, shardings=tools.shards.ids
        )

    def _repartition(self, orders: Sequence[Sequence[int]]) -> None:
        """Give each fragment the parameters in `orders`, and only their residuals."""
        pairs = zip(self.all, orders, strict=True)
        changed = {each: order for each, order in pairs if each.replica.indices != order}
        for fragment, order in changed.items():
            fragment.replica.release()
            fragment.replica = self._new_replica(order)
        if not self._division:  # which has moved them itself
            self._move_residuals(changed)

    def _move_residuals(self, changed: Collection[Fragment]) -> None:
        names = [str(index) for index in range(len(self._tools.params))]
        state: dict[str, torch.Tensor] = {}
        for fragment in self.all if changed else ():  # a state dict may be a copy
            state |= fragment.transport.residuals.state_dict(names)
        for fragment in self.all:
            residuals = fragment.transport.residuals
            if fragment in changed:
                residuals.clear()
                residuals.load_state_dict(names, state)
            residuals.in_place = True  # an exchange of deltas is never rolled back
            residuals.begin(fragment.replica.arena, adds=False)

    # -- before an exchange ----------------------------------------------------------------------

    def prepare_exchange(self) -> None:
        """Make the anchors equal, and take in the parameters that were unfrozen. Collective."""
        self.broadcast_anchors()
        self._anchors_equal = True
        unfrozen = self._find_trainable(self.indices)
        regroups = bool(unfrozen) and not self.in_flight()
        self._outer.before_exchange(regroups)
        if regroups:
            self._extend_last_fragment(unfrozen)

    def broadcast_anchors(self) -> None:
        """Take the first replica's anchors, unless an exchange has done so. Collective."""
        if self._anchors_equal:
            return
        tools, division = self._tools, self._division
        if division is None:
            tools.meter.send(broadcast_anchors(self.replicas, tools.comm), 1)
            return
        params = [param for replica in self.replicas for param in replica.whole_params]
        count = sum(param.numel() for param in params)
        check_equal([("the number of trained elements", str(count))], tools.comm)
        division.compare_weights(params)
        if division.peers is not None:
            nbytes = broadcast_anchors(self.replicas, division.peers)
            nodes = division.peers.size
            tools.meter.message(nbytes * (nodes - 1) / nodes, route="nodes")

    def _extend_last_fragment(self, added: list[int]) -> None:
        """Average parameters that have no anchors yet, and anchor them there. Collective."""
        tools = self._tools
        for group in by_sharding(added, tools.shards.ids):
            tools.meter.send(average_tensors([tools.params[i] for i in group], tools.comm), 2)
        orders = [replica.indices for replica in self.replicas]
        orders[-1] = orders[-1] + added
        last = self.all[-1]
        anchors = last.replica.gather_anchors()
        last.replica.release()
        if self._division:
            self._division.divide(orders)
        last.replica = self._new_replica(orders[-1])
        last.replica.load_anchors(anchors)

    # -- saving and loading ----------------------------------------------------------------------

    def gather_state(self) -> None:
        """Make sharded state whole, after a synchronization. Collective."""
        if self._division:
            self._release_anchors()
            self._division.prepare_state_dicts()
        self._outer.gather_state(self.replicas)

    def state_dict(self) -> dict[str, Any]:
        """Return what a resume within a round needs. Local."""
        anchors = self._loaded_anchors or {
            index: anchor
            for replica in self.replicas
            for index, anchor in replica.anchors_by_index().items()
        }
        if not self._division:
            return {"anchors": anchors}
        orders = self._loaded_orders or [replica.indices for replica in self.replicas]
        return {"anchors": anchors, "orders": orders}  # a rank has only its share of the anchors

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Keep the anchors of `state`, if it has any, for the next `set_anchors`. Local."""
        self._loaded_anchors = state.get("anchors", {})
        if not self._division:
            return
        orders = state.get("orders", [])
        has_params = all(index < len(self._tools.params) for order in orders for index in order)
        self._loaded_orders = orders if has_params and len(orders) == self._count else []
        self._release_anchors()
        self._division.lay_out(self._choose_orders())  # the state that is loaded next is cut so

    def _release_anchors(self) -> None:
        """Free divided anchors until the next `set_anchors`, which may divide them differently."""
        for replica in self.replicas:
            replica.release()
