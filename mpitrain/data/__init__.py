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

**Without `epochs`** every loop but a peek counts as training, by the batches that the loader has
handed over, or by `advance()`: see `plain_loop`.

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
from mpitrain.data.loader_iterator import find_loader_iterator
from mpitrain.data.plain_loop import EpochIterator, PlainPosition
from mpitrain.data.resume import Phase, Position, SamplerInCheckpoint, draw_loader_seed
from mpitrain.data.scheduler_tracker import EXPLICIT, SchedulerTracker, Then
from mpitrain.data.usage import Usage
from mpitrain.data.weights import SampleWeights, check_digest
from mpitrain.errors import Mismatch, UsageError
from mpitrain.runtime.preemption.signals import is_stopping
from mpitrain.utils.refusals import refuse

ORDER = 1  # the version of `permuted`; a checkpoint of another order cannot continue in mid-epoch
BLOCK = 8192  # samples that a rank draws at once: a call of `permuted` has a fixed cost of 0.2 ms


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
    _explicit = False   # whether the position is `_marked`, and not `_plain`
    _exact = False      # whether the loaded state was saved in `epochs`: loops before it are peeks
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
        self._marked = Position(self.rank)  # which only `epochs` and `batches` move
        self._begun = None      # (epoch, first sample) of the last loop over the marked position
        self._usage = Usage()
        self._plain = PlainPosition(self._end, self.global_batch, self.drop_last, self._usage)
        self._pace = SchedulerTracker(self.rank)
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
        defaults = {"_pace": SchedulerTracker(state["rank"]), "_begun": None, "_usage": Usage()}
        vars(self).update(defaults | state)
        if "_plain" not in state:
            self._convert_older_pickle(vars(self).pop)

    def _convert_older_pickle(self, take):
        """Move the attributes that held the position of a plain loop to their present owners."""
        plain = self._plain = PlainPosition(self._end, self.global_batch, self.drop_last,
                                            self._usage)
        plain.seek(take("_epoch"), take("_start"), replays_end=take("_pending", False))
        plain.loop, plain.is_epoch_read = take("_pass"), take("_numbers", False)
        plain.is_resumed = take("_resumed", False) | take("_loop_resumes", False)
        self._pace.steps_inside = not take("_catches_up", True)
        self._pace.due = Then.STEP if take("_step_due", False) else Then.NOTHING

    @cached_property
    def _marked(self):
        """The position in a pickle that predates `epochs`. `__setstate__` may run before the loop
        is restored, so it is computed at first use."""
        marked, plain = Position(self.rank), self._plain
        marked.seek(*((plain.epoch, plain.start) if plain.replays_end else plain.current()))
        return marked

    def epochs(self, count=None):
        """Yield the remaining epoch numbers below `count`, or without end if it is None.

        After this call, only `batches` advances the position; earlier loops do not count. A resumed
        epoch reruns the code above the batch loop. `batches` then undoes its effects on the
        learning rate, random generators and objects passed to `Checkpoints.load`, except the model.
        """
        epochs = self._marked.epochs(count)
        plain = self._plain
        if self._exact and plain.loop and plain.loop.ended and plain.start:
            refuse("inexact_resume", "a loop over the loader between the load and epochs() has "
                   "read only the rest of the saved epoch: run it before the load")
        self._explicit, plain.loop, self._generator = True, None, None
        return epochs

    def follow(self, position):
        """Let `batches` advance `position`, whose epochs the caller yields."""
        self._marked, self._explicit = position, True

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
        firsts = range(start, self._end - self.global_batch + 1, self.global_batch)
        count = 1 if self._chunks else max(1, BLOCK // self.batch_size)  # chunks have no fixed cost
        for block in range(0, len(firsts), count):
            yield from self._draw(epoch, firsts[block:block + count])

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
        if torch.is_grad_enabled() or loop is not self._plain.loop:
            return
        start = self._plain.start
        count = (self._end - start) // self.global_batch
        is_single_draw = count == 1 and start > 0  # next(iter(loader)) has reached the end
        # Lightning counts its batches, and never asks for the end of the loop.
        if loop.batches_yielded() + 1 >= count and not is_single_draw:
            self._check_evaluation(start)

    def _note_end(self, loop):
        """Note that a plain `loop` over a DataLoader has run to its end."""
        plain = self._plain
        if loop is plain.loop:
            # A shuffled loader may have been timed or cached once, and then serve training.
            if self._usage.note_end() > self.shuffle:
                self._check_evaluation(plain.start)
        elif plain.loop and plain.loop.batches_yielded() == 1 and plain.epoch == loop.epoch:
            plain.seek(loop.epoch + 1, 0)  # its body has peeked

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
        loader = find_loader_iterator(sys._getframe(1))
        return self._plain.unused_loop(loader) or self._begin_plain_loop(loader)

    def _begin_plain_loop(self, loader):
        """Return the iterator of a new loop without `batches`."""
        plain = self._plain
        self._note(loader and loader.dataset)
        if plain.skips_end():
            plain.seek(plain.epoch + 1, 0)
            if not self._exact:
                self._marked.seek(plain.epoch, 0)
                self._skip(Then.NEXT if self._pace.steps_inside else Then.STEP)
        loop = plain.begin_loop(self, loader)
        self._pace.begin_loop()
        if plain.is_resumed and not (loop.empty or self._exact):
            self._pace.check_top(plain.epoch, self._marked.schedule())
            self._marked.inform(
                f"resuming in the middle of epoch {plain.epoch}: the top of the epoch runs "
                "again, the loop is shorter than len(loader), enumerate() counts from 0, and "
                f"batches that a prefetcher held are skipped. To resume exactly, {EXPLICIT}")
        return loop

    @property
    def epoch(self):
        """The epoch of the next sample, counted from 0."""
        if self._explicit:
            return self._marked.current()[0]
        self._plain.is_epoch_read = True
        if self._plain.is_resumed and self._plain.loop is None:
            self._pace.note_top(self._marked.schedule())
        return self._plain.next_epoch()

    @property
    def consumed(self):
        """The number of samples of this epoch that all ranks together have consumed."""
        if self._explicit:
            return min(self._marked.current()[1], self.length)
        whole = min(len(self) * self.global_batch, self.length)
        return whole if self._plain.replays_end else self._plain.current()[1]

    def set_epoch(self, epoch):
        """Move to the start of `epoch`, unless it is the current one. Optional."""
        if type(epoch) is not int or epoch < 0:
            raise UsageError(f"epoch={epoch!r}: give an integer, at least 0")
        if epoch != self.epoch and not (self._explicit and epoch == self._marked.epoch):
            self._marked.seek(epoch, 0)
            self._plain.seek(epoch, 0)
            self._pace.due = Then.NOTHING

    def advance(self, batches=1):
        """Mark `batches` more batches as consumed, and disable automatic counting.

        Only for loops that do not use `epochs` and `batches`.
        """
        if self._explicit:
            return
        plain = self._plain
        if plain.loop is None:
            plain.replays_end = False  # whose batches come from elsewhere need no loop without one
            self._begin_plain_loop(None)
        if self._pace.due:
            self._pace.settle(plain.epoch)
        plain.loop.told = (plain.loop.told or 0) + batches

    def state_dict(self):
        """Return the position, with the length, seed and order that it refers to."""
        if self._explicit:
            epoch, consumed = self._marked.save()
            then, more = self._pace.due, {"explicit": True}
            if self._end - consumed < self.global_batch:
                epoch, consumed, then = epoch + 1, 0, Then.FOLLOW
        else:
            epoch, consumed = self._plain.current()
            then = self._then(epoch)
            more = {"catch_up": False} if self._pace.may_pass_for_epochs(epoch) else {}
        more = {"then": then.value, **more}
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
        epoch, start, pace = state["epoch"], state["consumed"], self._pace
        pace.load(epoch, may_pass_for_epochs=not state.get("catch_up", True))
        then = Then(state.get("then", "step" if not start and pace.lacks_a_step(epoch) else ""))
        self._exact, self._generator = state.get("explicit", False), None
        self._may_drop |= epoch > 0 or start > 0  # it has served training
        if then is Then.FOLLOW:
            epoch, start = epoch - 1, self.length
            pace.mark_stepped()
        self._plain.seek(epoch, start, replays_end=then is Then.FOLLOW)
        self._marked.seek(epoch, start)
        if then is Then.LATE:
            pace.due = then
        elif then in (Then.STEP, Then.NEXT):
            self._skip(then)

    def __checkpoint__(self):
        return SamplerInCheckpoint(self._marked, self.check_state_dict, self._pace,
                                   self.global_batch)

    def _skip(self, then):
        """Begin this epoch without what follows the loop over the one before."""
        epoch, self._pace.due = self._plain.epoch, then
        self._pace.mark_stepped()
        self._marked.inform(
            f"saved after the last batch of epoch {epoch - 1}: resuming at epoch {epoch}, and the "
            "code between the two loops, such as a validation, is left out. To resume exactly, "
            f"{EXPLICIT}")

    def _then(self, epoch):
        """Return what a resume of a plain loop does first, if it is now in `epoch`."""
        plain, pace = self._plain, self._pace
        if plain.replays_end:
            return Then.FOLLOW
        if plain.loop is None or pace.due:
            return pace.due
        if epoch == plain.epoch:
            return pace.judge_within_epoch()
        return pace.judge_end_of_epoch(epoch, plain.loop.ended)

    def _batch(self, epoch, first):
        """Return this rank's part of the global batch that begins at `first`."""
        return self._draw(epoch, [first])[0]

    def _draw(self, epoch, firsts):
        """Return `_batch` of each of `firsts`. All at once is faster than one per step."""
        if self._pace.due:
            self._pace.settle(epoch)
        spans = [self._span(first) for first in firsts]
        positions = numpy.concatenate([numpy.arange(*span, dtype=numpy.uint64) for span in spans])
        if self._weights is not None:
            drawn = self._weights.draw(_random_bits(positions, self.seed, epoch)).tolist()
        elif self._chunks is not None:
            drawn = self._chunks.indices(positions.tolist(), self.seed, epoch, permuted)
        elif self.shuffle:
            drawn = permuted(positions, self.length, self.seed, epoch).tolist()
        else:
            drawn = positions.tolist()
        drawn, has_places = iter(drawn), self._weights is not None
        return [make_samples(islice(drawn, hi - lo), self.seed, epoch, lo if has_places else None)
                for lo, hi in spans]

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

    position = None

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


def make_samples(indices, seed, epoch, position=None):
    """Return a list of Samples. position: that of the first, if an index can be drawn twice."""
    if position is None:
        return list(map(_samples_of(seed, epoch), indices))
    return [Sample(index, seed, epoch, place) for place, index in enumerate(indices, position)]


@lru_cache(maxsize=8)
def _samples_of(seed, epoch):
    """Return a subclass of Sample that holds both, and so makes its objects five times as fast."""
    return type("Sample", (Sample,), {"__new__": int.__new__, "seed": seed, "epoch": epoch})


def seed_generators(seed):
    """Seed the global generators of torch on the CPU, numpy and Python."""
    torch.default_generator.manual_seed(seed)
    numpy.random.seed(seed & 0xFFFFFFFF)
    random.seed(seed)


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
        try:
            seed_generators(index.generator_seed())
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
