# For lightning_hydra.py.
name: hydra
batch_size: 16
trainer:
  _target_: lightning.Trainer
  accelerator: null  # chosen by devices.py
  max_epochs: 2
  default_root_dir: ${hydra:runtime.output_dir}
  strategy:
    _target_: mpitrain.lightning.MPITrainStrategy
    compressor: int8
    resume: true
# Hydra names its run directory after the current time, so each start, and sometimes each rank,
# would get another. This sets a fixed one, with a log file for each rank.
hydra:
  run:
    dir: runs/${name}
  output_subdir: null  # or all ranks write the same files in .hydra
  job:
    name: rank-${oc.env:RANK,0}
