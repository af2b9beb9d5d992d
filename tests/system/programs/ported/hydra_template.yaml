batch_size: 16
ckpt_path: null
model:
  net:
    _target_: torch.nn.Sequential
    _args_:
      - {_target_: torch.nn.Linear, in_features: 64, out_features: 128}
      - {_target_: torch.nn.BatchNorm1d, num_features: 128}
      - {_target_: torch.nn.Tanh}
      - {_target_: torch.nn.Linear, in_features: 128, out_features: 64}
  optimizer: {_target_: torch.optim.AdamW, _partial_: true, lr: 0.01}
  scheduler: {_target_: torch.optim.lr_scheduler.ReduceLROnPlateau, _partial_: true, patience: 1}
trainer:
  _target_: lightning.Trainer
  accelerator: cpu
  max_epochs: 2
  default_root_dir: ${hydra:runtime.output_dir}
  strategy:
    _target_: mpitrain.lightning.MPITrainStrategy
    synchronizer: one_bit_diloco
    resume: true
  callbacks:
    - _target_: lightning.pytorch.callbacks.ModelCheckpoint
      dirpath: ${hydra:runtime.output_dir}/checkpoints
      monitor: val/loss
      save_last: true
    - _target_: lightning.pytorch.callbacks.ModelCheckpoint
      dirpath: ${hydra:runtime.output_dir}/latest
    - {_target_: lightning.pytorch.callbacks.EarlyStopping, monitor: val/loss, patience: 3}
hydra:
  run:
    dir: runs/template
  output_subdir: null
  job:
    name: rank-${oc.env:RANK,0}
