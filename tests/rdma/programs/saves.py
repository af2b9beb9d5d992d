"""Save seeded random layouts in every mode to both NFS mounts. Arguments: folder, saves of each."""

import itertools
import os
import random
import sys

import torch

import mpitrain as mt

CASES = list(itertools.product(("nfs4", "nfs3"), ("shared", "sharded"), (True, False)))
PAIRWISE = [CASES[number] for number in (0, 3, 5, 6)]  # any two values occur together


def model_of(case, step):
    """Return a model without zeros, of tensors that do not end at page boundaries."""
    chance = random.Random(f"{case} {step}")
    counts = [int(2 ** chance.uniform(0, 19)) for _ in range(chance.randint(1, 12))]
    if step == 1:  # Linear layers 301-503-7-3: rank 1's tensors share pages with the checksums
        counts = [301 * 503, 503, 503 * 7, 7, 7 * 3, 3]
    dtypes = [torch.float32] if step == 1 else [torch.float32, torch.float16, torch.float64]
    return torch.nn.ParameterList(
        ((torch.arange(count) + chance.randrange(997)) % 997 + 1).to(chance.choice(dtypes))
        for count in counts
    )


def name_of(case):
    mount, mode, blocking = case
    return f"{mount}-{mode}-{'blocking' if blocking else 'background'}"


def main(folder, saves):
    comm = mt.init()
    for case in CASES if "resume" in sys.argv else PAIRWISE:
        mount, mode, blocking = case
        directory = f"/{mount}/{folder}/{name_of(case)}"
        if "resume" in sys.argv:
            assert not os.path.exists(directory)  # which every node now has in its cache
            comm.barrier()
        with mt.Checkpoints(directory, mode=mode, keep=None) as checkpoints:
            for step in range(1, saves + 1):
                checkpoints.save(step, model=model_of(case, step), blocking=blocking)
            if "resume" in sys.argv:
                replace_and_load(checkpoints, case, saves + 1)


def replace_and_load(checkpoints, case, step):
    """Save one step twice: a node must not load what it has cached of the first."""
    for seed in (step, step + 1):
        saved, loaded = model_of(case, seed), model_of(case, seed)
        for parameter in loaded:
            parameter.data.zero_()
        checkpoints.save(step, model=saved, blocking=case[2])
        assert checkpoints.load(model=loaded) == step
        assert all(map(torch.equal, saved, loaded))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
