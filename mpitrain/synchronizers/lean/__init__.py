"""The parts that `LeanDiLoCo` adds to the round of `OneBitDiLoCo`.

Its modules:

    averaging        the rounds, with `noise` and `shared_moments`
    noise            measures how much the replicas' deltas differ
    shared_moments   evens out Adam's second moments by rows and columns
    settings         the optimizer's converted settings, and the outer gain that fits them
    update           the outer step
    saves            evaluations and saves, with `one_bit_mean`, `owned_moments` and `batches`
"""
