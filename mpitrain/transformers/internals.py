"""Every private name of Transformers that the adapter uses, with the feature that needs it."""

from mpitrain.utils.private_names import declare

RESUMING = "resuming a Trainer"
# The callback wraps these methods of a Trainer.
LOAD_MODEL, LOAD_BEST_MODEL = "_load_from_checkpoint", "_load_best_model"
LOAD_STATE, LOAD_OPTIMIZER = "_init_training_state", "_load_optimizer_and_scheduler"
declare(RESUMING, "transformers.Trainer", f"{LOAD_MODEL} {LOAD_BEST_MODEL}")
declare(RESUMING, "transformers.Trainer", f"{LOAD_STATE} {LOAD_OPTIMIZER}")

SAVING, SAVE = "checking a Trainer's saves", "_save_checkpoint"  # the callback wraps it too
declare(SAVING, "transformers.Trainer", SAVE)

# Left out when settings are compared. The second is a key of the saved config.json.
GPU_COUNT, MODEL_SOURCE = "_n_gpu", "_name_or_path"
declare("comparing settings", "transformers.TrainingArguments()", GPU_COUNT)
