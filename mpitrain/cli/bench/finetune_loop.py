"""The training loop of `mpitrain bench finetune`, which all contenders share.

They start from the same weights, and get the same batches, dropout masks, optimizer and clipping.
The clock runs from the first forward. It stops for an evaluation once all ranks have synchronized.
That would cut a round of local steps short, so those methods are evaluated only where one ends.
A recipe with `overlap=True` is always within a round, so each rank evaluates its own replica.
"""

import copy
import gc
import re
import time
from argparse import Namespace
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import (
    default_hooks,
    post_localSGD_hook,
    powerSGD_hook,
)
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

import mpitrain
from mpitrain.cli.common import method_spec
from mpitrain.compressors import PowerSGD
from mpitrain.errors import UsageError
from mpitrain.optim.lookup import method_of
from mpitrain.utils import training_text
from mpitrain.utils.protocols import Comm

EVAL_TOKENS = 512  # in one forward of an evaluation


class LoopResult(NamedTuple):
    """What rank 0 measured of one contender."""

    contender: str
    reached: bool
    evaluations: list[dict[str, float]]  # step, training seconds until then, held-out loss
    step_seconds: list[float]
    sent: int | None  # bytes by `traffic`, which torch's hooks do not have
    interface: int | None  # bytes by the counters of the node's network interfaces


class FineTune:
    """Holds the pretrained model and the data. All ranks must construct it and call `run`."""

    def __init__(self, options: Namespace, comm: Comm) -> None:
        self._options, self._comm = options, comm
        self._model, tokens = load(options)
        batches, held_out = split_tokens(tokens, options, comm.size)
        self._batches, self._held_out = batches[:, comm.rank], held_out[comm.rank :: comm.size]
        self._gloo = dist.new_group(backend="gloo")
        self.first_loss = self._evaluate(self._model)
        # The first contender would otherwise pay for torch's initialization on first use.
        _loss(self._model, self._batches[0]).backward()
        self._model.zero_grad()

    def run(self, contenders: list[str]) -> Iterator[LoopResult]:
        """Yield the results as they finish. With `interleave`, whichever is behind trains next."""
        runs = {self._train(contender): 0 for contender in contenders}
        while runs:
            run = min(runs, key=runs.__getitem__) if self._options.interleave else next(iter(runs))
            try:
                runs[run] = next(run)
            except StopIteration as end:
                del runs[run]
                yield end.value

    def _train(self, contender: str) -> Generator[int, None, LoopResult]:
        """Train a copy of the model to the target or the last step; yield each evaluated step."""
        gc.collect()  # the last contender's model and buffers
        options, model = self._options, copy.deepcopy(self._model)
        kind, _, method = contender.partition(":")
        chosen = method_spec.options(method or method_spec.DENSE)
        rounds = chosen.get("synchronizer")
        streams = isinstance(rounds, mpitrain.OneBitDiLoCo | mpitrain.LeanDiLoCo) and rounds.overlap
        period = 1 if streams else getattr(rounds, "every", 1)
        forward, optimizer, state = self._distribute(model, kind, chosen)
        torch.manual_seed(options.seed * self._comm.size + self._comm.rank)
        evaluations: list[dict[str, float]] = []
        step_seconds = []
        self._comm.barrier()
        before, interface = transmitted_bytes(), 0
        for step, batch in enumerate(self._batches, 1):
            due = step >= options.eval_from and (step - options.eval_from) % options.eval_every == 0
            evaluate = (due and step % period == 0) or step == options.steps
            start = time.perf_counter()
            _loss(forward, batch).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            time.sleep(max(0.0, start + options.pad - time.perf_counter()))
            optimizer.step()
            optimizer.zero_grad()
            if evaluate:
                if state is not None and not streams:
                    state.synchronize()
                self._comm.barrier()
            step_seconds.append(time.perf_counter() - start)
            if evaluate:
                loss = self._evaluate(model)
                evaluations.append({"step": step, "seconds": sum(step_seconds), "loss": loss})
                interface += (transmitted_bytes() or 0) - (before or 0)
                if loss <= options.target:
                    break
                generator_state = torch.get_rng_state()
                yield step
                torch.set_rng_state(generator_state)
                before = transmitted_bytes()
        counted = None if before is None else interface
        sent = None if state is None or kind == "gloo" else state.traffic.sent
        if isinstance(optimizer, mpitrain.DistributedOptimizer):
            optimizer.close()
        return LoopResult(
            contender, loss <= options.target, evaluations, step_seconds, sent, counted
        )

    def _distribute(
        self, model: torch.nn.Module, kind: str, chosen: method_spec.Options
    ) -> tuple[Any, Any, Any]:
        """Return the module to call, the optimizer, and the object to synchronize, if any."""
        lr, betas = self._options.lr, (self._options.beta, 0.999)
        optimizer = torch.optim.AdamW(model.parameters(), lr, betas, weight_decay=0.0, fused=True)
        if kind == "none":
            return model, optimizer, None
        if kind == "optimizer":  # on DDP's schedule; "auto" would spend these few steps tuning
            wrapper = mpitrain.DistributedOptimizer(
                optimizer, model, schedule="wait_free", buffers="local", **chosen
            )
            return model, wrapper, wrapper
        group = self._gloo if kind == "gloo" else None
        ddp = DistributedDataParallel(  # all ranks loaded the same weights, so none are broadcast
            model, process_group=group, gradient_as_bucket_view=True, init_sync=False
        )
        ddp.broadcast_buffers = False  # those of a language model are constant
        state: Any = None
        if kind == "gloo" and "synchronizer" in chosen:
            state = _PostLocalSGD(ddp, optimizer, chosen["synchronizer"])
        elif kind == "gloo":
            register_torch_hook(ddp, group, chosen.get("compressor"))
        elif "synchronizer" in chosen:
            state = mpitrain.register_synchronizer(ddp, optimizer, **chosen)
            method_of(state).exit_check.disable()
        elif chosen:
            state = mpitrain.register_compression(ddp, **chosen, optimizer=optimizer)
        return ddp, optimizer, state

    @torch.no_grad()
    def _evaluate(self, model: torch.nn.Module) -> float:
        model.eval()
        batches = self._held_out.split(max(1, EVAL_TOKENS // self._options.context))
        total = sum(len(batch) * float(_loss(model, batch)) for batch in batches if len(batch))
        model.train()
        return sum(self._comm.all_gather_object(total)) / self._options.held_out


def _loss(model: torch.nn.Module, batch: Tensor) -> Tensor:
    return model(input_ids=batch, labels=batch, use_cache=False).loss


def register_torch_hook(ddp: DistributedDataParallel, group: Any, compressor: object) -> None:
    """Register the hook of torch that corresponds to one of our compressors."""
    if isinstance(compressor, PowerSGD):
        # With error feedback and warm start, torch requires at least two uncompressed steps.
        state = powerSGD_hook.PowerSGDState(group, compressor.rank, start_powerSGD_iter=2)
        in_flight: list[Future[Tensor]] = []

        def hook(state: Any, bucket: dist.GradBucket) -> Future[Tensor]:
            # Torch's hook launches collectives from gloo's threads and blocks there. With several
            # buckets in flight it deadlocks, or the ranks' collectives do not match.
            if in_flight:
                in_flight.pop().wait()
            in_flight.append(powerSGD_hook.powerSGD_hook(state, bucket))
            return in_flight[0]

        ddp.register_comm_hook(state, hook)
    elif compressor is not None:
        ddp.register_comm_hook(group, default_hooks.fp16_compress_hook)


class _PostLocalSGD:
    """Torch's post-local-SGD hook and model averaging, with the rounds of our `LocalSGD`."""

    def __init__(self, ddp: DistributedDataParallel, optimizer: Any, rounds: Any) -> None:
        self._ddp, self._every, self._local_steps = ddp, rounds.every, -rounds.start
        state = post_localSGD_hook.PostLocalSGDState(
            ddp.process_group, None, rounds.start, post_local_gradient_allreduce=False
        )
        ddp.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
        optimizer.register_step_post_hook(self._after_step)

    def _after_step(self, *_: object) -> None:
        self._local_steps += 1
        if self._local_steps == self._every:
            self.synchronize()

    def synchronize(self) -> None:
        """End the round, if one has begun."""
        if self._local_steps > 0:
            average_parameters(self._ddp.parameters(), self._ddp.process_group)
            self._local_steps = 0


def load(options: Namespace) -> tuple[torch.nn.Module, Tensor]:
    """Return the pretrained model in float32, and the tokens of the text."""
    import transformers

    transformers.logging.disable_progress_bar()
    transformers.logging.set_verbosity_error()
    text = _read_text(options.data, options.encoding) if options.data else _language_reference()
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
        model = transformers.AutoModelForCausalLM.from_pretrained(options.model, dtype="float32")
    except (OSError, ValueError) as error:
        raise UsageError(f"--model={options.model!r} cannot be loaded: {error}") from None
    longest = getattr(model.config, "max_position_embeddings", options.context)
    if options.context > longest:
        raise UsageError(f"--context={options.context}: this model takes at most {longest}")
    return model, torch.tensor(tokenizer(text)["input_ids"])


def _read_text(path: str, encoding: str) -> str:
    training_text.check_encoding(encoding)
    try:
        text, _ = training_text.extract(Path(path).read_bytes(), path, encoding, strict=True)
    except OSError as error:
        raise UsageError(f"--data={path!r}: {error.strerror}") from None
    assert text is not None
    return text.decode()


def _language_reference() -> str:
    """Return CPython's language reference, without the paragraphs that its topics repeat.

    Runs of spaces are collapsed: each space would be a token, and tables would dominate a batch.
    """
    from pydoc_data.topics import topics

    paragraphs = "\n\n".join(topics[name] for name in sorted(topics)).split("\n\n")
    unique = dict.fromkeys(text.strip("\n") for text in paragraphs)
    return re.sub(" +", " ", "\n\n".join(unique))


def split_tokens(tokens: Tensor, options: Namespace, size: int) -> tuple[Tensor, Tensor]:
    """Return batches (steps, size, batch, context) and held-out sequences (held_out, context).

    The held-out ones are evenly spaced in `tokens`. No token is used twice.
    """
    count = len(tokens) // options.context
    sequences = tokens[: count * options.context].view(count, options.context)
    needed = options.steps * size * options.batch
    if count < needed + options.held_out:
        raise UsageError(
            f"the text has {count} sequences, but training takes {needed} and evaluation "
            f"{options.held_out}: give more --data, or lower --steps, --batch or --held-out"
        )
    held_out = torch.zeros(count, dtype=torch.bool)
    held_out[torch.arange(options.held_out) * count // options.held_out] = True
    train = sequences[~held_out]
    order = torch.randperm(len(train), generator=torch.Generator().manual_seed(options.seed))
    batches = train[order[:needed]].view(options.steps, size, options.batch, options.context)
    return batches, sequences[held_out]


def transmitted_bytes(counters: Path = Path("/proc/net/dev")) -> int | None:
    """Return the bytes that this node's interfaces other than loopback have sent, on Linux."""
    if not counters.exists():
        return None
    rows = (line.split(":") for line in counters.read_text().splitlines()[2:])
    return sum(int(numbers.split()[8]) for name, numbers in rows if name.strip() != "lo")
