"""`MPITrainStrategy` for programs that `import pytorch_lightning`.

That package has classes of its own. All modules but `framework` come from `mpitrain/lightning`.
"""

from pathlib import Path

__path__.append(str(Path(__file__).parent.with_name("lightning")))

from .strategy import MPITrainStrategy, last_checkpoint  # type: ignore[import-not-found]  # noqa

__all__ = ["MPITrainStrategy", "last_checkpoint"]
