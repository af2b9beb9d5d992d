"""`protect_workers`, for the loaders that `runtime.worker_signals` does not see by itself."""

from multiprocessing.process import BaseProcess

from torch.utils.data import DataLoader

from mpitrain.errors import UsageError
from mpitrain.runtime import worker_signals


def protect_workers[Loader](loader: Loader) -> Loader:
    """Let the workers of a custom `multiprocessing_context` survive a stop signal. Local.

    Loaders that use fork, spawn or forkserver need no call: once the program has imported
    mpitrain, their workers ignore SIGINT, SIGTERM, SIGUSR1 and SIGUSR2, and end with their rank.

    Other child processes, such as a dataset's `ffmpeg`, are not protected, nor is a forkserver that
    started before that import. torch's manager for the sharing strategy "file_system" is
    protected if a worker starts it, and not if the rank does.

    Args:
        loader: A DataLoader, before its first loop.

    Returns:
        The same loader, unchanged.

    Raises:
        UsageError: If `loader` is no DataLoader.
    """
    if not isinstance(loader, DataLoader):
        raise UsageError(f"loader={loader!r:.60}: pass the torch DataLoader, before you wrap it")
    inner = getattr(loader, "base_dataloader", loader)  # Accelerate's wrapper
    kind = getattr(inner.multiprocessing_context, "Process", None)
    if isinstance(kind, type) and issubclass(kind, BaseProcess):
        worker_signals.watch_pickles(kind)
    return loader
