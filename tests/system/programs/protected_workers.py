"""Signals loader workers at every stage: PROGRAM START_METHOD. At the end it kills itself."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time

from scheduler_signal import signal_every_process

initialized = []


class Draws:
    def __len__(self):
        return 6

    def __getitem__(self, index):
        import torch

        with subprocess.Popen(["sleep", "100"]) as decoder:
            decoder.terminate()  # a worker's subprocesses keep their signals
        return torch.rand(()), initialized


def initialize(worker):
    import torch

    initialized.append(worker)
    torch.multiprocessing.set_sharing_strategy("file_system")  # which starts one more process


def make_loader(method):
    import torch

    options = {"num_workers": 1, "persistent_workers": True, "worker_init_fn": initialize}
    options["generator"] = torch.Generator().manual_seed(0)
    return torch.utils.data.DataLoader(Draws(), None, multiprocessing_context=method, **options)


def main(method):
    plain = make_loader("fork")
    expected = [[x.item(), workers] for x, workers in (*plain, *plain)]
    del plain
    numbers = [signal.SIGTERM, signal.SIGINT]
    if method == "fork":  # they would end the resource tracker, which removes the semaphores
        numbers += signal.SIGUSR1, signal.SIGUSR2
    for number in numbers:
        signal.signal(number, lambda *_: None)
    import mpitrain  # noqa: F401 - only from here on are workers protected

    loader = make_loader(method)
    batches = iter(loader)
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, []), "the rank keeps its signals"
    signal_every_process(signal.SIGTERM)  # a spawned worker is still importing torch
    found = list(batches)

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    other = multiprocessing.get_context(method).Process(target=time.sleep, args=(100,))
    other.start()
    other.terminate()
    other.join(50)
    assert other.exitcode == -signal.SIGTERM, "other processes must keep their signals"
    signal.signal(signal.SIGTERM, lambda *_: None)

    for index, batch in enumerate(loader):
        signal_every_process(numbers[index % len(numbers)])
        found.append(batch)
    found = [[x.item(), workers] for x, workers in found]
    assert found == expected and found[0][1] == [0] and loader.worker_init_fn is initialize
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main(sys.argv[1])
