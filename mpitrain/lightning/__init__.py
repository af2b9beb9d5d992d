"""`MPITrainStrategy` for programs that `import lightning`.

`mpitrain.pytorch_lightning` runs the same files with another `framework.py`. They therefore import
each other relatively, and Lightning only through that file.
"""

try:
    from mpitrain.lightning.strategy import (  # noqa: F401
        MPITrainStrategy,
        _AfterCallbacks,  # pickled strategies of 0.3.0 name these two here
        _BeforeCallbacks,
        last_checkpoint,
    )
except ModuleNotFoundError as error:
    if (error.name or "").partition(".")[0] != "lightning":
        raise
    raise ModuleNotFoundError(
        "mpitrain.lightning needs Lightning: pip install 'mpitrain[lightning]'. With `import "
        "pytorch_lightning`, use mpitrain.pytorch_lightning",
        name="lightning",
    ) from error

__all__ = ["MPITrainStrategy", "last_checkpoint"]
