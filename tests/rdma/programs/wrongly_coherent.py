"""Let both nodes write one file on NFS, as the first save of ten runs."""

import torch

import mpitrain as mt

mt.init()
model = torch.nn.Sequential(*(torch.nn.Linear(*pair) for pair in [(301, 503), (503, 7), (7, 3)]))
for step in range(10):
    try:
        mt.Checkpoints("/nfs4/coherent", keep=None, coherent=True).save(step, model=model)
    except mt.errors.SaveFailed as error:
        print(error)
