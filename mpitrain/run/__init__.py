"""`mt.Run`, which composes Checkpoints, Sampler, should_stop and the method of a training loop.

run.py         the public class; it finds the ranks and the directory, and loads
loop.py        the two loops, and what happens between their iterations
left.py        saves after a `break`
data.py        the position in the data, as a checkpoint holds it
loaders.py     DataLoaders, the seeds of their workers, and the move to the device
seeds.py       seeds the ranks apart
steps.py       counts the optimizer's steps
saves.py       when a save is due, and the save itself
requests.py    polls for a stop, every few steps
weights.py     samples the weights after each step
divergence.py  finds the first bad step in these samples, and describes it
checks.py      refuses programs that `Run` would train wrongly
metrics.py     `log`: means over steps and ranks, the progress line and metrics.jsonl
evaluation.py  `evaluate`
best.py        `keep_best`
"""
