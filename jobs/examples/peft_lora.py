"""Fine-tune a LoRA adapter with PEFT and Transformers. Only the adapter's gradients are sent.

    mpitrain launch -n 2 jobs/examples/peft_lora.py [notes.txt]

notes.txt is your own text, with one sample per line; without it, a short built-in text is used.
Delete runs/lora before you change the text. Needs text_data.py, devices.py and
`pip install peft datasets`, and downloads distilgpt2. See docs/transformers.md.
"""

import transformers as hf
from peft import LoraConfig, get_peft_model

from devices import choose_device
from mpitrain.transformers import train
from text_data import load_lines

lines = load_lines()
name = "distilbert/distilgpt2"
hf.set_seed(0)
model = hf.AutoModelForCausalLM.from_pretrained(name)
model = get_peft_model(model, LoraConfig(r=16, task_type="CAUSAL_LM"))
tokenizer = hf.AutoTokenizer.from_pretrained(name)
tokenizer.pad_token = tokenizer.eos_token
data = lines.map(lambda row: tokenizer(row["text"], truncation=True))
collator = hf.DataCollatorForLanguageModeling(tokenizer, mlm=False)
use_cpu = choose_device().type == "cpu"
args = hf.TrainingArguments("runs/lora", use_cpu=use_cpu, save_strategy="epoch")
trainer = hf.Trainer(model, args, collator, train_dataset=data)
train(trainer, compressor="int8")  # instead of trainer.train()
trainer.save_model("runs/lora/model")
