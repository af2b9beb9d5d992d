# For lightning_cli.py: sets the strategy (docs/lightning.md) and the method (docs/local-sgd.md).
seed_everything: 0
trainer:
  max_epochs: 2
  default_root_dir: runs/cli
  strategy:
    class_path: mpitrain.lightning.MPITrainStrategy
    init_args:
      resume: true
      synchronizer:
        class_path: mpitrain.LeanDiLoCo
        init_args: {overlap: true}
