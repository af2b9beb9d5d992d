"""Sampler: which samples this rank reads next, and how far the training loop has come.

Not a loader: hand it to torch's own.

    sampler = mpitrain.Sampler(len(dataset), batch_size=32, seed=1)
    loader = DataLoader(dataset, batch_sampler=sampler, num_workers=2)
    for epoch in sampler.epochs(10):
        for index, batch in sampler.batches(loader):
            ...

**Order.** An epoch is one permutation of all samples, the same on every rank: a function of seed,
epoch and length alone. Its next size * batch_size samples are the next global batch, of which rank
r takes the r-th run of batch_size: n ranks with batch b read what one rank with batch n * b reads.

**Exactly once.** No sample is drawn twice in an epoch, nor left out, whatever the number of ranks,
also if that number changes in mid-epoch, save for the tail: fewer samples than a global batch at
the end of an epoch are dropped (others each epoch, since the order changes). A short last batch
would make the mean over ranks differ from the mean over samples. `drop_last=False` keeps the tail,
for evaluations: see `_span`. One that would lose samples raises: see `usage`.

**Weights.** With `weights` an epoch is `length` independent draws with replacement instead, each a
function of seed, epoch and its position in the epoch. Ranks divide the positions in the same way.

**Chunks.** With `chunks` the permutation keeps small groups of samples from one chunk of a file
together: see `chunk_shuffle`.

**Position.** It counts the samples that `batches` has yielded, the batch in the loop's hands
included, however far workers or a prefetcher have read ahead: see `resume`.

**Without `epochs`** a frozen fallback serves released programs. Every loop but a peek counts
as training, by the count of the loader's iterator, which is the caller of `Sampler.__iter__`, or by
`advance()`. After a save at the last batch of an epoch, `epoch` is still that epoch and its loop is
empty, if the code after the loop can run so (`legacy_resume`). Otherwise the next epoch begins,
and its first batch makes up the scheduler's step if that is still missing.

**Random numbers.** A DataLoader draws a seed for its workers from torch's global generator whenever
a loop begins. A loop that continues a saved epoch would draw once more than the run it continues,
so the Sampler puts the generator back: dropout goes on with the same bits. Workers themselves start
anew, with other seeds: for random augmentation that does not depend on when a run was stopped, nor
on workers or ranks, wrap the dataset in `Seeded`.
"""

import random
import sys
from contextlib import contextmanager
from functools import cached_property, lru_cache
from itertools import islice

import numpy
import torch

from mpitrain.comm import ranks
from mpitrain.data import checks
from mpitrain.data.chunk_shuffle import ChunkShuffle, check_chunks
from mpitrain.data.legacy_resume import EpochIterator, SchedulerTracker
from mpitrain.data.resume import DataInCheckpoint, Phase, Position, draw_loader_seed
from mpitrain.data.usage import NextLoop, Usage
from mpitrain.data.weights import SampleWeights, check_digest
from mpitrain.errors import Mismatch, UsageError
from mpitrain.runtime.preemption.signals import is_stopping
from mpitrain.utils.checkpointable import CheckpointTraits
from mpitrain.utils.refusals import refuse
from mpitrain.utils.torch_compat import DATASET

ORDER = 1  # the version of `permuted`; a checkpoint of another order cannot continue in mid-epoch
EXPLICIT = ("loop with `for epoch in sampler.epochs(n):` and `for index, batch in "
            "sampler.batches(loader):`")


class Sampler(torch.utils.data.Sampler):
    """A resumable batch sampler that shards one global permutation per epoch. Local.

    Train with `epochs` and `batches`; without them, each loop continues where the last one stopped.
    A peek such as `next(iter(loader))` costs no batch. Evaluate with `drop_last=False`.

    Args:
        length: Number of samples. `len()` counts an epoch's batches.
        batch_size: Samples per rank and step.
        shuffle: If False, keep the dataset's order.
        seed: Seed of the permutations, the same on all ranks.
        comm: A Communicator, a torch process group or "self". Default: the ranks of `init`, else
            those of torch's process group, under any launcher. "self" is this process alone.
        weights: One non-negative number per sample (list, array or tensor), the same on all ranks.
            An epoch is then `length` draws with replacement, in proportion to the weights. The
            sampler keeps 8 bytes for each.
        chunks: The `chunks` of an `HDF5Dataset`, or the number of samples in a chunk. The shuffle
            then keeps groups of samples from one chunk together, so that fewer chunks are decoded.
            For `ConcatDataset([a, b])`, pass `a.chunks + b.chunks`. For a `Subset`, sort its
            indices, and pass the usual number of its samples in a chunk.
        samples_per_chunk: With `chunks`, the size of these groups. Larger groups read faster and
            mix less. Choose a divisor of `batch_size`: a group in two batches is decoded twice.
        drop_last: True leaves out the samples after an epoch's last full global batch. So does the
            default, but it raises if it recognizes an evaluation. False reads every sample once:
            all ranks get the same number of batches, of which the last two may be shorter. Every
            loop over the loader is then a whole epoch, except the one that resumes a saved epoch.
    """

    drop_last = True

    # Class-level defaults, since pickles of earlier versions lack these attributes.
    _weights = None     # the distribution of the draws, or None for a permutation
    _chunks = None      # the ChunkShuffle, or None for a full shuffle
    _positions = None   # see `reading_at`
    _explicit = False   # whether the position is `_marked`; all below is for the fallback
    _pending = False    # whether a loop without a batch comes first, to end an epoch
    _numbers = False    # whether the program has asked which epoch is to come
    _told = False       # whether the last whole loop was told of its end
    _catches_up = True  # whether the scheduler may count epochs
    _step_due = False   # whether the next batch makes up a missing step of the scheduler
    _exact = False      # whether the loaded state was saved in `epochs`: loops before it are peeks
    _loop_resumes = False   # whether the last loop continues a saved epoch
    _may_drop = False       # whether an evaluation may leave out samples
    _last_noted = None      # of the class: the Usage of the Sampler whose dataset `checks` knows

    def __init__(self, length, batch_size, shuffle=True, seed=0, comm=None, weights=None,
                 chunks=None, samples_per_chunk=8, *, drop_last=None):
        if isinstance(length, torch.utils.data.Sampler):  # as Lightning passes it
            raise UsageError(f"length is a {type(length).__name__}, but mpitrain's Sampler divides "
                             "the samples among the ranks itself: give it the number of samples, "
                             "and give Lightning's Trainer use_distributed_sampler=False")
        for option, value, least in (("length", length, 1), ("batch_size", batch_size, 1),
                                     ("seed", seed, 0)):
            if type(value) is not int or not least <= value < 1 << 63:
                raise UsageError(f"{option}={value!r}: give an integer, at least {least}")
        self.rank, self.size = ranks.rank_and_size(
            comm, if_alone="Sampler gives every rank the same samples")
        self.length, self.batch_size = length, batch_size
        self.shuffle, self.seed = bool(shuffle), seed
        self.global_batch = batch_size * self.size
        self.drop_last = drop_last is None or bool(drop_last)
        self._may_drop = drop_last is not None or weights is not None
        if not self.drop_last:
            self._check_division()
        elif length < self.global_batch:
            raise UsageError(f"length={length}: fewer samples than one global batch "
                             f"({self.size} ranks x batch_size {batch_size} = "
                             f"{self.global_batch}); take a smaller batch_size, or for an "
                             "evaluation drop_last=False")
        if weights is not None:
            if not shuffle:
                raise UsageError(f"shuffle={shuffle!r}: weighted draws are random; leave out "
                                 "shuffle or weights")
            self._weights = SampleWeights(weights, length)
        if chunks is not None:
            if weights is not None:
                raise UsageError("weighted draws do not follow chunks; leave out chunks or weights")
            order = ChunkShuffle(chunks, samples_per_chunk, length)
            self._chunks = order if shuffle and order.group > 1 else None
        self._epoch, self._start, self._pass = 0, 0, None
        self._marked = Position(self.rank)  # which only `epochs` and `batches` move
        self._begun = None      # (epoch, first sample) of the last loop over the marked position
        self._pace = SchedulerTracker()     # see `follow_scheduler`
        self._usage = Usage()
        self._resumed = False   # whether a saved epoch is to be continued
        self._generator = None  # what torch's generator was before the loader drew from it
        if self.size > 1:
            checks.dividing_samplers[id(self)] = self._usage

    def _check_division(self):
        """Raise unless all samples can be divided into equally many batches, none of them empty."""
        problem = (f"drop_last=False: {self.size} ranks cannot read {self.length} samples in equal "
                   f"numbers of batches of batch_size={self.batch_size}")
        alone = "read them all on each rank with comm='self'"
        if self.length < self.size:
            raise UsageError(f"{problem}; {alone}")
        if self.batch_size == 1 and self.length % self.size:
            raise UsageError(f"{problem}; take batch_size=2, or {alone}")

    def __len__(self):
        return self._end // self.global_batch

    @property
    def _end(self):
        """The length, padded so that a tail which is to be read counts as a whole global batch."""
        has_no_tail = self.drop_last or self.batch_size == 1
        return self.length if has_no_tail else self.length + self.global_batch - 1

    def __setstate__(self, state):
        vars(self).update({"_pace": SchedulerTracker(), "_begun": None, "_usage": Usage(), **state})

    @cached_property
    def _marked(self):
        """The position in a pickle that predates `epochs`. `__setstate__` may run before `_pass`
        is restored, so it is computed at first use."""
        marked = Position(self.rank)
        marked.seek(*((self._epoch, self._start) if self._pending else self._position()))
        return marked

    def epochs(self, count=None):
        """Yield the remaining epoch numbers below `count`, or without end if it is None.

        After this call, only `batches` advances the position; earlier loops do not count. A resumed
        epoch reruns the code above the batch loop. `batches` then undoes its effects on the
        learning rate, random generators and objects passed to `Checkpoints.load`, except the model.
        """
        epochs = self._marked.epochs(count)
        if self._exact and self._pass and self._pass.ended and self._start:
            refuse("inexact_resume", "a loop over the loader between the load and epochs() has "
                   "read only the rest of the saved epoch: run it before the load")
        self._explicit, self._pass, self._generator = True, None, None
        return epochs

    def batches(self, loader, limit=None):
        """Yield `(index in the epoch, batch)` for the remaining batches of the current epoch.

        A checkpoint saved inside this loop resumes at the next batch (after the last batch, with an
        empty loop). A checkpoint saved below the loop resumes at the next epoch.

        Args:
            loader: A DataLoader over this sampler, or a wrapper such as a prefetcher that starts it
                in this epoch and yields one item per batch.
            limit: End the epoch after this many batches.
        """
        if limit is not None and (type(limit) is not int or limit < 1):
            raise UsageError(f"limit={limit!r}: give an integer, at least 1, or None")
        return self._marked.batches(self._remaining(loader, limit), self.global_batch)

    def _remaining(self, loader, limit):
        """Yield the items of `loader`; raise if they cannot be this epoch's remaining batches."""
        epoch, consumed = self._marked.current()
        wanted = whole = (self._end - consumed) // self.global_batch
        if limit is not None:
            wanted = min(whole, limit - consumed // self.global_batch)
        if wanted <= 0:
            # a prefetching thread must draw its seed now, not later
            next(iter(loader), None)
            torch.set_rng_state(self._marked.generator)
            return
        self._note(getattr(loader, "dataset", None))
        self._usage.begin()
        items, count = iter(loader), 0
        for count, item in enumerate(islice(items, wanted), 1):
            if count == 1 and self._begun != (epoch, consumed):
                raise UsageError(f"batches({loader!r:.60}): the loader does not take its batches "
                                 "from this Sampler, or was started before this epoch; pass "
                                 "DataLoader(dataset, batch_sampler=sampler), or a wrapper of it")
            self._usage.note_batch()
            if count == whole and not torch.is_grad_enabled():
                self._check_evaluation(consumed)
            yield item
        if count < wanted or wanted == whole and any(True for _ in items):
            raise UsageError(f"batches({loader!r:.60}): it yielded "
                             f"{count if count < wanted else 'more'} items for {wanted} batches; "
                             "it must yield one for each, and a loader with persistent workers "
                             "cannot serve two loops at once. Shorten an epoch with limit=n")

    def _indices(self, epoch, start):
        """Yield the batches of one loop while the position is `_marked`."""
        before, self._generator = self._generator, None
        if start:
            torch.set_rng_state(self._marked.generator)
        elif before is not None and torch.equal(before, torch.get_rng_state()):
            draw_loader_seed()  # persistent workers draw it in the first epoch after a start only
        for first in range(start, self._end - self.global_batch + 1, self.global_batch):
            yield self._batch(epoch, first)

    def _note(self, dataset):
        """Tell `checks` of the dataset, again if another Sampler's loop has replaced it."""
        if dataset is None or self._usage.trains or not torch.is_grad_enabled():
            return
        if Sampler._last_noted is not self._usage:
            Sampler._last_noted = self._usage
            checks.note(dataset, self.rank, self.size)

    def _note_fetch(self, loop):
        """Note that a plain `loop` asks for a batch. Workers ask before the program gets it."""
        self._usage.note_batch()
        if torch.is_grad_enabled() or loop is not self._pass:
            return
        count = (self._end - self._start) // self.global_batch
        is_single_draw = count == 1 and self._start > 0  # next(iter(loader)) has reached the end
        # Lightning counts its batches, and never asks for the end of the loop.
        if loop.batches_yielded() + 1 >= count and not is_single_draw:
            self._check_evaluation(self._start)

    def _note_end(self, loop):
        """Note that a plain `loop` over a DataLoader has run to its end."""
        if loop is self._pass:
            # A shuffled loader may have been timed or cached once, and then serve training.
            if self._usage.note_end() > self.shuffle:
                self._check_evaluation(self._start)
        elif self._pass and self._pass.batches_yielded() == 1 and self._epoch == loop.epoch:
            self._start, self._pass = self._end, None  # its body has peeked

    def _check_evaluation(self, start):
        """Raise if an evaluation that began at sample `start` leaves out samples."""
        count = (self.length - start) // self.global_batch * self.global_batch
        if count < self.length and not (self._usage.trains or self._may_drop or is_stopping()):
            raise UsageError(
                f"this loop trains nothing, and reads only {count} of {self.length} samples, in "
                f"whole batches of {self.size} ranks x batch_size {self.batch_size}: give the "
                "Sampler drop_last=False to read them all, and comm='self' too if only one rank "
                "evaluates. Give it drop_last=True if it also serves training")

    @contextmanager
    def reading_at(self, positions):
        """Let a loop that starts in the block read batches at `positions`, counted over epochs."""
        self._positions = positions
        try:
            yield
        finally:
            self._positions = None

    def __iter__(self):
        if self._positions is not None:
            return (self._batch(*divmod(first, self.length)) for first in self._positions)
        marked = self._marked  # an old pickle's position must not include this loop
        if self._explicit:
            resumes = marked.phase is Phase.READY and (
                self._end - marked.consumed >= self.global_batch)
            self._begun = marked.epoch, marked.consumed if resumes else 0
            marked.unmarked = True
            if self._generator is None:  # a loader with workers calls this twice
                self._generator = torch.get_rng_state()
            return self._indices(*self._begun)
        new = EpochIterator(self, sys._getframe(1))
        self._note((new.loader or {}).get(DATASET))
        if self._pending and not self._numbers:  # it counts epochs itself, by those that were read
            self._epoch, self._start = self._epoch + 1, 0
            self._pending = self._resumed = False
            if not self._exact:
                self._marked.seek(self._epoch, 0)
                self._skip(self._catches_up)
        if not self._pending and not (self._pass and self._pass.replaced_by(new)):
            epoch, self._start = self._next_start()
            if epoch > self._epoch and self._pass:
                self._told = self._pass.ended
            self._epoch = epoch
            self._loop_resumes = self._resumed
            if self._start and self._pass is None and not self._exact:
                self._marked.inform(
                    f"resuming in the middle of epoch {self._epoch}: the top of the epoch runs "
                    "again, the loop is shorter than len(loader), enumerate() counts from 0, and "
                    f"batches that a prefetcher held are skipped. To resume exactly, {EXPLICIT}")
        new.empty, self._pending = self._pending, False
        self._pace.begin()
        self._usage.begin()
        self._pass = new.begin(self._epoch, self._start)
        if self._resumed and self._pass.loader is not None:
            self._resumed, self._generator = False, torch.get_rng_state()
        return self._pass

    def _next_start(self):
        """Return (epoch, first sample) of a new plain loop."""
        batches = self._unfinished_batches()
        if batches is None:
            self._usage.leave_finished()
            return self._position()
        next_loop = self._usage.leave_unfinished(batches) if batches else NextLoop.REPEATS
        if next_loop is NextLoop.REPEATS:
            self._resumed = self._loop_resumes
            return self._epoch, self._start
        if next_loop is NextLoop.BEGINS_EPOCH or not self.drop_last:
            return self._epoch + 1, 0
        return self._position_after(batches)

    def _unfinished_batches(self):
        """Return the number of batches of the last plain loop, or None unless it was left early."""
        last = self._pass
        if last is None or last.ended or last.empty or last.told is not None:
            return None
        batches = last.batches_yielded()
        has_read_all = self._position_after(batches)[0] > self._epoch
        return None if has_read_all and batches > 1 else batches

    def _has_peeked(self):
        batches = self._unfinished_batches()
        return bool(batches) and self._usage.is_peek(batches)

    @property
    def epoch(self):
        """The epoch of the next sample, counted from 0."""
        if self._explicit:
            return self._marked.current()[0]
        self._numbers = True
        epoch = self._epoch if self._pending else self._position()[0]
        return self._epoch if epoch > self._epoch and self._has_peeked() else epoch

    @property
    def consumed(self):
        """The number of samples of this epoch that all ranks together have consumed."""
        if self._explicit:
            return min(self._marked.current()[1], self.length)
        whole = min(len(self) * self.global_batch, self.length)
        return whole if self._pending else self._position()[1]

    def set_epoch(self, epoch):
        """Move to the start of `epoch`, unless it is the current one. Optional."""
        if type(epoch) is not int or epoch < 0:
            raise UsageError(f"epoch={epoch!r}: give an integer, at least 0")
        if epoch != self.epoch and not (self._explicit and epoch == self._marked.epoch):
            self._marked.seek(epoch, 0)
            self._epoch, self._start, self._pass = epoch, 0, None
            self._pending = self._resumed = self._step_due = False

    def advance(self, batches=1):
        """Mark `batches` more batches as consumed, and disable automatic counting.

        Only for loops that do not use `epochs` and `batches`.
        """
        if self._explicit:
            return
        if self._pass is None:
            self._pending = False  # whose batches come from elsewhere need no loop without one
            self.__iter__()
        self._pass.told = (self._pass.told or 0) + batches

    def state_dict(self):
        """Return the position, with the length, seed and order that it refers to."""
        # "then" is what a resume does first. "follow": the code after the last epoch's loop.
        # "step", "next": skip that code, with or without making up the scheduler's step.
        if self._explicit:
            epoch, consumed = self._marked.save()
            more = {"then": "step" if self._step_due else "", "explicit": True}
            if self._end - consumed < self.global_batch:
                epoch, consumed, more["then"] = epoch + 1, 0, "follow"
        else:
            epoch, consumed = self._position()
            more = {"then": self._then(epoch)}
            if more["then"] == "follow" and not self._catches_up:
                more["catch_up"] = False
        if self._weights is not None:
            more["weights"] = self._weights.digest
        if self._chunks is not None:
            more["chunks"] = self._chunks.digest
        return {"epoch": epoch, "consumed": consumed, "length": self.length, "seed": self.seed,
                "shuffle": self.shuffle, "order": ORDER, **more}

    def check_state_dict(self, state):
        """Raise Mismatch if `state` is of another dataset or order; change nothing."""
        for name, mine in (("length", self.length), ("seed", self.seed),
                           ("shuffle", self.shuffle), ("order", ORDER)):
            if state.get(name) != mine:
                raise Mismatch(f"the saved position is in a permutation with {name}="
                               f"{state.get(name)!r}, this Sampler has {name}={mine!r}")
        check_digest(state.get("weights"), self._weights)
        check_chunks(state.get("chunks"), self._chunks)
        for name, most in (("epoch", 1 << 63), ("consumed", self.length)):
            if type(state.get(name)) is not int or not 0 <= state[name] <= most:
                raise Mismatch(f"the saved position has {name}={state.get(name)!r}")

    def load_state_dict(self, state):
        """Restore the position from `state`, which may come from another number of ranks."""
        self.check_state_dict(state)
        self._epoch, self._start, self._pass = state["epoch"], state["consumed"], None
        then = state.get("then", "step" if self._pace.lacks_a_step(self._epoch) else "")
        self._pending, self._step_due, self._generator = then == "follow", False, None
        self._catches_up = state.get("catch_up", True)
        self._exact = state.get("explicit", False)
        if self._pending:
            self._epoch, self._start = self._epoch - 1, self.length
            self._pace.resume()
        elif then and self._start == 0:
            self._skip(then == "step")
        self._resumed = self._start > 0
        self._may_drop |= state["epoch"] > 0 or state["consumed"] > 0  # it has served training
        self._marked.seek(self._epoch, self._start)

    def __checkpoint__(self):
        return _SamplerInCheckpoint(self)

    def follow_scheduler(self, scheduler):
        """Take a scheduler that steps once an epoch as a sign of how far the program is. Local.

        `Checkpoints.load` does it, with the scheduler that it is given.
        """
        self._pace = SchedulerTracker(scheduler)

    def _skip(self, step):
        """Begin this epoch without what follows the loop over the one before."""
        self._step_due = step
        self._pace.resume()
        self._marked.inform(
            f"saved after the last batch of epoch {self._epoch - 1}: resuming at epoch "
            f"{self._epoch}, and the code between the two loops, such as a validation, is left "
            f"out, and with it any change of the learning rate but scheduler.step(). To resume "
            f"exactly, {EXPLICIT}")

    def _then(self, epoch):
        """Return what comes first at the beginning of `epoch`: see `state_dict`."""
        last = self._pass
        if self._pending or last is None or epoch == self._epoch:
            return "follow" if self._pending else "step" if self._step_due else ""
        verdict = last.analyze(self._pace.scheduler)
        first, self._catches_up = verdict.steps_before, not verdict.steps_inside
        lacks = (self._catches_up and self._pace.is_unchanged() and self._pace.lacks_a_step(epoch)
                 and not first)
        left = last.has_exited(self._told)
        if not lacks and (left or self._pace.is_at(epoch)):
            return "next" if first and not left else ""
        if verdict.can_replay:
            return "follow"
        return "step" if lacks else "next"

    def _position(self):
        """Return (epoch, consumed), in the next epoch if this one holds no further batch."""
        # A loop that is not known to train may update the model without autograd.
        if self._pass is None or self._usage.trains and self._has_peeked():
            return self._position_after(0)
        return self._position_after(self._pass.batches_yielded())

    def _position_after(self, batches):
        consumed = self._start + batches * self.global_batch
        if self._end - consumed < self.global_batch:
            return self._epoch + 1, 0
        return self._epoch, consumed

    def _restore_generator(self):
        if self._generator is not None:
            torch.set_rng_state(self._generator)
            self._generator = None

    def _batch(self, epoch, first):
        """Return this rank's part of the global batch that begins at `first`."""
        if not self._explicit:
            self._restore_generator()
        if self._step_due:
            self._step_due = False
            if self._pace.lacks_a_step(epoch):
                self._pace.catch_up()
                self._pace.begin()
        lo, hi = self._span(first)
        indices = numpy.arange(lo, hi, dtype=numpy.uint64)
        if self._weights is not None:
            drawn = self._weights.draw(_random_bits(indices, self.seed, epoch)).tolist()
            return [Sample(index, self.seed, epoch, position)
                    for position, index in enumerate(drawn, lo)]
        if self._chunks is not None:
            drawn = self._chunks.indices(indices.tolist(), self.seed, epoch, permuted)
            return [Sample(index, self.seed, epoch) for index in drawn]
        if self.shuffle:
            indices = permuted(indices, self.length, self.seed, epoch)
        return [Sample(index, self.seed, epoch) for index in indices.tolist()]

    def _span(self, first):
        """Return the range of this rank's positions in the global batch that begins at `first`.

        The ranks share a short batch evenly. A tail of fewer samples than ranks takes the missing
        ones from the batch before it.
        """
        end = min(first + self.global_batch, self.length)
        if not self.drop_last:
            latest = self.length - self.size  # at which the last batch may begin
            first, end = min(first, latest), end if end == self.length else min(end, latest)
        count = end - first
        return first + count * self.rank // self.size, first + count * (self.rank + 1) // self.size


class Sample(int):
    """A sample's index that remembers for which epoch and seed it was drawn: see `Seeded`."""

    def __new__(cls, index, seed, epoch, position=None):
        """Return the index, a plain int to everyone else."""
        sample = super().__new__(cls, index)
        sample.seed, sample.epoch = seed, epoch
        sample.position = position  # in the epoch, if the index can be drawn more than once
        return sample

    def __reduce__(self):
        return Sample, (int(self), self.seed, self.epoch, self.position)

    def generator_seed(self):
        """Return 63 bits that depend on seed, epoch, index and position alone."""
        mixed = numpy.array([self.seed], numpy.uint64)
        position = () if self.position is None else (self.position,)
        for number in (self.epoch, int(self), *position):
            mixed = _mixed(mixed + numpy.uint64(0x9E3779B97F4A7C15)) + numpy.uint64(number)
        return int(_mixed(mixed)[0] >> numpy.uint64(1))


class Seeded(torch.utils.data.Dataset):
    """A dataset whose random augmentation is a function of seed, epoch and index of the sample.

    While `dataset[index]` runs, the global generators of torch (on the CPU), numpy and Python are
    seeded by these; afterwards they are as before. So a sample looks the same whichever rank and
    worker reads it, and after any number of restarts; in the next epoch it looks different. Give it
    indices of a Sampler, through torch's DataLoader. Costs some 30 us a sample. Local.

    With `Sampler(weights=...)` the position in the epoch counts too, so repeated draws of one
    sample look different.
    """

    def __init__(self, dataset):
        self.dataset = dataset

    def __len__(self):
        return len(self.dataset)

    def __getitem__(self, index):
        if not isinstance(index, Sample):
            raise UsageError(f"index={index!r} does not come from a Sampler, so its epoch is not "
                             "known")
        before = torch.get_rng_state(), numpy.random.get_state(), random.getstate()
        seed = index.generator_seed()
        try:
            torch.default_generator.manual_seed(seed)
            numpy.random.seed(seed & 0xFFFFFFFF)
            random.seed(seed)
            return self.dataset[int(index)]
        finally:
            torch.set_rng_state(before[0])
            numpy.random.set_state(before[1])
            random.setstate(before[2])


def permuted(indices, length, seed, epoch):
    """Return where the permutation of range(length) given by seed and epoch takes `indices`.

    indices: uint64 array below length. Costs no memory and no time for the rest of the permutation,
    however long. A Feistel network of 8 rounds permutes the next power of two above length; what
    lands beyond length walks on until it is inside (Black and Rogaway, Ciphers with arbitrary
    finite domains, 2002, section 3). Its values are part of the checkpoint format: see ORDER.
    """
    bits = max(6, (length - 1).bit_length())
    low = numpy.uint64(bits // 2)
    keys = _round_keys(seed, epoch)
    out = indices.copy()
    outside = numpy.arange(len(out))
    while len(outside):
        out[outside] = _feistel(out[outside], low, numpy.uint64(bits) - low, keys)
        outside = outside[out[outside] >= length]
    return out


@lru_cache(maxsize=8)
def _round_keys(seed, epoch):
    return tuple(_random_bits(numpy.arange(8, dtype=numpy.uint64), seed, epoch))


def _random_bits(positions, seed, epoch):
    """Return the outputs at `positions` (uint64) of a splitmix64 stream given by seed and epoch."""
    key = _mixed(_mixed(numpy.array([seed], numpy.uint64)) + numpy.uint64(epoch))
    return _mixed(key + (positions + numpy.uint64(1)) * numpy.uint64(0x9E3779B97F4A7C15))


def _feistel(x, low, high, keys):
    """Permute the numbers of low + high bits: each half is changed by a hash of the other."""
    one = numpy.uint64(1)
    left, right = x >> low, x & ((one << low) - one)
    for turn, key in enumerate(keys):
        if turn % 2:
            right = right ^ (_mixed(left + key) & ((one << low) - one))
        else:
            left = left ^ (_mixed(right + key) & ((one << high) - one))
    return (left << low) | right


def _mixed(x):
    """Return 64 well mixed bits for each of `x` (the finalizer of splitmix64)."""
    x = (x ^ (x >> numpy.uint64(30))) * numpy.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ (x >> numpy.uint64(27))) * numpy.uint64(0x94D049BB133111EB)
    return x ^ (x >> numpy.uint64(31))


Pass = EpochIterator  # its name in older pickles


class _SamplerInCheckpoint(DataInCheckpoint):
    def __init__(self, sampler):
        super().__init__(sampler._marked, sampler.check_state_dict)
        self._sampler = sampler

    def checkpoint_traits(self):
        return CheckpointTraits(replicated=True, global_batch=self._sampler.global_batch)

    def common_position(self, state, asynchronous):
        # What a Sampler finds out about the program may differ by a progress bar: rank 0's counts.
        free = ("then", "catch_up", *(("epoch", "consumed") if asynchronous else ()))
        return {name: value for name, value in state.items() if name not in free}

    def follow_training(self, training, scheduler):
        super().follow_training(training, scheduler)
        self._sampler.follow_scheduler(scheduler)
