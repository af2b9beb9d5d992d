"""Fine-tune a language model with TRL's SFTTrainer.

    mpitrain launch -n 2 jobs/examples/trl_sft.py [notes.txt]

notes.txt is your own text, with one sample per line; without it, a short built-in text is used.
Delete runs/sft before you change the text. Needs text_data.py, devices.py and `pip install trl`,
and downloads distilgpt2. Each of the three checkpoints takes about 1 GB. See docs/transformers.md.
"""

from trl import SFTConfig, SFTTrainer

from devices import choose_device
from mpitrain.transformers import train
from text_data import load_lines

lines = load_lines()
use_cpu = choose_device().type == "cpu"
args = SFTConfig("runs/sft", use_cpu=use_cpu, bf16=False, save_strategy="epoch")
trainer = SFTTrainer("distilbert/distilgpt2", args, train_dataset=lines)
# `train` takes subclasses of Trainer, such as those of TRL and sentence-transformers.
train(trainer, compressor="int8")
trainer.save_model("runs/sft/model")
