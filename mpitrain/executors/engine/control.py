"""The control word: 64 bytes reduced over all ranks once a step, beside the gradients.

Whatever must happen on the same step on all ranks goes through it: the wish of any rank to stop or
to save, and the check that all ranks made the same calls and step with the same hyper-parameters.
It is one all-reduce (max) of eight int64 on a lane of its own, started with the first bucket and
read at `step()`, so it costs a step nothing but its 64 bytes.

    word   0        1         2      3      4        5       6      7
           digest   -digest   stop   save   layout   fresh   told   -told

max(digest) == -max(-digest) exactly if all ranks hold the same digest: of their calls, and of what
their optimizer told when it stepped. `layout` is a wish of rank 0, the others send none: which cut
into buckets all use from here on (see `gradients.trials`).
`fresh`: a rank has gradients to reduce, which `anyone` asks for between two updates. The low bits
of `told` are a fingerprint, which may differ between ranks.

It is not for data: what is larger than a flag travels in a lane.
"""

from collections import Counter
from typing import NamedTuple

import numpy

from mpitrain.errors import Disagreement, Timeout
from mpitrain.utils.request_files import RequestFiles

PATIENCE = 10.0   # seconds for the ranks to tell each other who is the odd one
WORD = 8  # int64
WISHES = 64  # values that a wish has
FINGERPRINTS = 1 << 24  # values that a fingerprint has


class Word(NamedTuple):
    """What all ranks agreed on: the maximum of each flag over the ranks."""

    stop: bool = False      # some rank was asked to stop: checkpoint at the boundary and end
    save: bool = False      # some rank was asked to save and go on
    layout: int = 0         # whose bucket layout changes, and to which; 0: none does


class Control:
    """This rank's flags, and the word they become.

    lane: with all_reduce(flat, op, algorithm, what) -> Work. lanes: whose digests are compared.
    run_dir: the directory whose file `stop` (or `save`) asks for it; '' if there is none.
    Only rank 0 looks there: the word tells the others.
    place: this rank, and how many there are.
    """

    timed = True  # whether how long something takes between these ranks tells anything

    def __init__(self, lane, lanes, run_dir="", place=(0, 1)):
        self._place = place
        self.stop = False
        self.reason = 0        # of `stop`, if known: from 2 on, and the strongest is the highest
        self.agreed_reason = 0  # the same of `word`: 1 if no rank knows one
        self.ending = None     # the current Ending, which sets `stop` on a signal
        self.save = False
        self._keys = 0         # who may wish, by number
        self._wishes = []      # for the next words, one each
        self._granted = {}     # by key: what a word has brought, and nobody has asked for yet
        self.fingerprint = 0   # of this rank, see `SameBatchesCheck`
        self.common_fingerprint = 0  # in the last word, if it was the same on all ranks
        self.word = Word()
        self.saves = 0         # words up to now that asked to save
        self.channel = lane
        self._lanes = lanes
        self._apart = []       # those of them that are compared when they are settled only
        self._files = RequestFiles(run_dir if place[0] == 0 else "")
        self._buffer = numpy.zeros(WORD, numpy.int64)
        self._work = None
        self._asking = False   # whether the word under way is a question of `anyone`
        self._finished = None  # the lane for which the last word was
        self._extra = 0
        self._digest = 0  # of the calls up to the last finish(): the same place in every rank's run
        self._told = None  # what was told there

    def digest(self, text):
        """Mix `text`, which must be the same on all ranks, into what the next words compare."""
        self._extra = mix(self._extra, stable_hash(text))

    def key(self):
        """Return a number to wish with, the same on all ranks if they ask in the same order."""
        self._keys += 1
        return self._keys

    def wish(self, key, value):
        """Let a coming word carry `value`, from 1 to WISHES - 1, to `granted(key)`. On one rank."""
        self._wishes.append(key * WISHES + value)

    def granted(self, key):
        """Return what the words up to now have brought for `key`, once; 0: nothing."""
        return self._granted.pop(key, 0)

    def apart(self, lane):
        """Compare the calls of `lane` in words only that are finished for it.

        For the buckets of one of several optimizers: when another one steps, a rank whose backward
        reached them is ahead of a rank whose backward did not.
        """
        if lane not in self._apart:  # it may serve several, one after the other
            self._apart.append(lane)

    def start(self, fresh=True):
        """Send this rank's flags. Collective, asynchronous; a second call in a step is nothing."""
        if self._work is not None:
            return
        stop, save = self._files.poll()
        if stop:  # `|=` could overwrite what a signal handler has just set
            self.stop = True
        self.save |= save
        digest, told = self._digest, self._told.digest if self._told else 0
        told = (told * FINGERPRINTS + self.fingerprint) % (1 << 62)
        self._buffer[:] = (digest, -digest, self.stop and max(1, self.reason), self.save,
                           self._wishes[0] if self._wishes else 0, fresh, told, -told)
        self.save = False  # what is asked from here on is for the next word
        self._work = self.channel.all_reduce(self._buffer, "max", what="control word")

    def anyone(self, lane, fresh):
        """Say whether some rank has `fresh` gradients or has begun to reduce them. Collective.

        For the optimizer whose buckets travel in `lane`, between two of its updates. If another one
        has stepped or begun to since then, ranks may be in different words: the answer is yes,
        unasked.
        """
        if self._work is None and lane is self._finished:
            self.start(fresh)
            self._asking = True
        if not self._asking:
            return True
        self._work.wait()
        self._asking = False
        if self._buffer[5]:
            return True  # this is the word of the step that has begun elsewhere
        self._work = None
        self.save |= bool(self._buffer[3])  # a wish is for a step: the next word brings it
        return False

    def finish(self, lane=None, told=None):
        """Return the agreed Word. Collective. Raises Disagreement if the ranks' calls differ.

        lane: one that was set apart and that has been settled on this rank, as on all. told: None,
        or what must be the same on all ranks here: the next word compares its `digest`, and if that
        differs its explain() is called on all ranks, to raise what is to be said.
        """
        self.start()
        self._work.wait()
        self._work = None
        self._finished = lane
        digest, minus, stop, save, layout, _, agreed, other = map(int, self._buffer)
        if digest != -minus:
            self._explain()
        self.common_fingerprint = agreed % FINGERPRINTS if agreed == -other else 0
        equal = agreed // FINGERPRINTS == -other // FINGERPRINTS
        before, self._told = self._told, told if equal else None
        if not equal:
            before.explain()
        self.word = Word(bool(stop), bool(save), layout)
        self.agreed_reason = stop
        self.saves += self.word.save
        if layout:
            self._granted[layout // WISHES] = layout % WISHES
            if self._wishes[:1] == [layout]:
                del self._wishes[0]
        self._digest = self._calls(lane)
        return self.word

    def _calls(self, settled):
        value = self._extra
        for lane in self._lanes:
            if lane is not settled and lane in self._apart:
                continue
            value = mix(value, lane.digest)
        return value

    def _explain(self):
        """Raise Disagreement, which names the odd one out, if there is one. Collective."""
        rank, size = self._place
        digests = numpy.zeros(size, numpy.int64)
        digests[rank] = self._digest
        try:
            self.channel.all_reduce(digests, "max", what="digests of calls").wait(timeout=PATIENCE)
        except Timeout:  # some rank has found nothing amiss, and is elsewhere
            digests[:] = 0
        calls = Counter(digests.tolist()).most_common()
        who = "the ranks have not made the same calls"
        if len(calls) > 1 and calls[0][1] > calls[1][1]:
            odd = next(rank for rank, one in enumerate(digests) if one != calls[0][0])
            who = f"rank {odd} of {size}: this rank has not made the same calls as the others"
        raise Disagreement(f"{who} since the last step: the collectives, their order, or an "
                           "operand's size or dtype differ; mpitrain.init(debug=True) checks "
                           "before each call and names the first mismatch")


def mix(digest, value):
    """Return a digest of `digest` followed by `value`, below 2**62: int64 holds it negated too."""
    return (digest * 1099511628211 + value + 1) & 0x3FFFFFFFFFFFFFFF


def stable_hash(text):
    """Return a hash of `text` that is the same in every process (hash() is salted per process)."""
    value = 0
    for byte in text.encode():
        value = mix(value, byte)
    return value
