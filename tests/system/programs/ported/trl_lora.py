"""A script in TRL's manner: dataclass arguments, LoRA, and an option that names the checkpoint."""

from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer, TrlParser

from mpitrain.transformers import train

(training_args,) = TrlParser(SFTConfig).parse_args_and_config(
    ["--output_dir=runs/trl", "--use_cpu", "--bf16=false", "--max_steps=8", "--save_steps=4"]
    + ["--save_total_limit=1", "--eval_strategy=steps", "--eval_steps=4", "--warmup_steps=2"]
    + ["--per_device_train_batch_size=2", "--learning_rate=0.01"]
)
with open("notes.txt") as file:
    data = Dataset.from_dict({"text": file.read().splitlines()}).train_test_split(8, seed=0)
trainer = SFTTrainer(
    "tiny",
    training_args,
    train_dataset=data["train"],
    eval_dataset=data["test"],
    peft_config=LoraConfig(r=4, lora_dropout=0.1, task_type="CAUSAL_LM"),
)
train(trainer, compressor="int8", resume_from_checkpoint=training_args.resume_from_checkpoint)
trainer.evaluate()
trainer.save_model(training_args.output_dir)
