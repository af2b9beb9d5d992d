"""Records the warnings of the checks of saves, resumes and replicas."""

from contextlib import ExitStack, contextmanager
from unittest import mock

SOURCES = [
    "optim.consistency.warn",
    "optim.method.save_checks.warn",
    "optim.method.method_state.warn",
    "synchronizers.local_steps.local_base.warn",
]


@contextmanager
def alarms():
    """Yield the list of this process's messages."""
    texts = []
    log = mock.Mock(warning=lambda text, *values, **_: texts.append(text % values))

    def warn(text, *category, **options):
        texts.append(text)

    with ExitStack() as patches:
        for name in SOURCES:
            patches.enter_context(mock.patch(f"mpitrain.{name}", warn))
        patches.enter_context(mock.patch("mpitrain.checkpoint.contents.hyperparameters.LOG", log))
        yield texts
