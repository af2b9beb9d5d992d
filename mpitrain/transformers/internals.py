"""Every private name of Transformers that the adapter uses, with the feature that needs it."""

from mpitrain.utils.private_names import declare

RESUMING = "resuming a Trainer"
# The callback wraps these methods of a Trainer.
LOAD_MODEL, LOAD_BEST_MODEL = "_load_from_checkpoint", "_load_best_model"
LOAD_STATE = "_init_training_state"
declare(RESUMING, "transformers.Trainer", f"{LOAD_MODEL} {LOAD_BEST_MODEL} {LOAD_STATE}")

# Left out when settings are compared. The second is a key of the saved config.json.
GPU_COUNT, MODEL_SOURCE = "_n_gpu", "_name_or_path"
declare("comparing settings", "transformers.TrainingArguments()", GPU_COUNT)
