"""Runs and checks programs of jobs/examples in every rank: recipe_cases.py FOLDER NAME...

FOLDER holds the model `tiny` and `notes.txt`. Each start of a program gets new globals and
imports `task` anew, but shares the process with the others. No start may warn. The folder `ported`
has programs in the manner of public ones, after the few edits that mpitrain needs.
"""

import io
import itertools
import os
import re
import signal
import sys
from collections import Counter
from contextlib import redirect_stderr, suppress
from pathlib import Path
from types import ModuleType
from unittest import mock

import torch
import torch.distributed as dist
from strict import quiet
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.testing import assert_close

import mpitrain as mt
from mpitrain import cli
from mpitrain.checkpoint import finished_runs
from mpitrain.comm import stopping
from mpitrain.runtime.launch import LAUNCHERS

EXAMPLES = Path(__file__).resolve().parents[3] / "jobs" / "examples"
PORTED = Path(__file__).resolve().with_name("ported")
PROGRAMS = {path.stem: path.read_text() for x in (EXAMPLES, PORTED) for path in x.glob("*.py")}
sys.path.insert(0, str(EXAMPLES))
sys.path.append(str(Path(__file__).parents[2] / "support"))
import listing  # noqa: E402

os.environ["CUDA_VISIBLE_DEVICES"] = ""  # the references run on the CPU
os.environ["HYDRA_FULL_ERROR"] = "1"  # or an error would look like the exit after a stop
comm = mt.init()
EPOCH = 512 // 16 // comm.size  # steps
HOOKS = itertools.count()


class Crash(Exception):
    pass


def new_task():
    task = ModuleType("task")
    exec(PROGRAMS["task"], vars(task))
    return task


def flat(tensors):
    return parameters_to_vector(tensors).detach()


def start(source, folder, crash_at=None, signal_at=None):
    """Run a program with `folder` for "runs"; return its globals, with its number of `updates`.

    The last rank gets SIGTERM after update number `signal_at`.
    """
    file = str(EXAMPLES / "train.py")  # the programs look for their YAML files beside it
    names = {"__name__": "__main__", "__file__": file, "updates": 0}

    def count(optimizer, *_):
        if type(optimizer) not in (torch.optim.SGD, torch.optim.AdamW):
            return
        if "dcp" in names and not optimizer.param_groups[0]["lr"]:  # it creates the state
            return
        names["updates"] += 1
        if names["updates"] == signal_at and comm.rank == comm.size - 1:
            os.kill(os.getpid(), signal.SIGTERM)
        if names["updates"] == crash_at:
            raise Crash

    for name in PROGRAMS:
        sys.modules.pop(name, None)
    finished_runs._results.clear()  # as in a new process
    source = source.replace("runs/", f"{folder}/").replace("distilbert/distilgpt2", "tiny")
    ending = SystemExit if signal_at else Crash
    with quiet(), register_optimizer_step_post_hook(count), suppress(ending):
        exec(compile(source, file, "exec"), names)
    if "accelerator" in names:  # `end_training` destroys its process group
        names["accelerator"].state._reset_state(reset_partial_state=True)
    if "task" in sys.modules:
        names["net"] = sys.modules["task"].net
    if signal_at:
        forget_stop()
    if crash_at and "run" in names:
        names["run"]._left.forget()  # a real crash ends the process, and nothing is saved
    if names.get("writer"):
        names["writer"].close()  # its thread would outlast the start
    if "destroy_process_group" in source and dist.is_initialized():
        dist.destroy_process_group()
    comm.barrier()
    return names


def forget_stop():
    """A stop request lasts as long as the process, which the next start shares."""
    for each in {comm, *stopping._comms.values()}:
        if (ending := each.control.ending) is not None:
            ending.end_training(finished=True)
            ending._reset()


def weights(names):
    """Return the parameters that a start has ended with, of FSDP2 this rank's shards."""
    model = names["trainer"].model if "trainer" in names else names.get("net", names.get("model"))
    return flat(p.to_local() if hasattr(p, "to_local") else p for p in model.parameters())


def full_weights(names):
    return flat(p.full_tensor() for p in names["net"].parameters())


def check_restarts(source, saving_at, start=start, signal_at=5, epoch=None, shards=1):
    """Check that a stop by SIGTERM and a resume equal a run that only saves at that step.

    `saving_at(source, updates)` returns the program that also saves after so many updates. With
    the steps of an `epoch`, the resumed run also crashes after its next save. In the end the
    replicas must agree, and a further start must change nothing.
    """
    done = start(source, "resumed", signal_at=signal_at)["updates"]
    whole = start(saving_at(source, done), "whole")
    assert signal_at <= done < whole["updates"]
    replicas = comm.all_gather_object(weights(whole))
    assert torch.equal(replicas[comm.rank], replicas[comm.rank % shards])
    if epoch:
        saved = (done // epoch + 1) * epoch
        start(source, "resumed", crash_at=saved - done + 2)
        done = saved
    for updates in whole["updates"] - done, 0:
        again = start(source, "resumed")
        assert again["updates"] == updates
        assert_close(weights(again), weights(whole), rtol=0, atol=0)
    return whole


def loop_saving_at(source, step):
    return source.replace("if stop or ", f"if stop or step == {step} or ")


def task_saving_at(source, step):
    return re.sub("from task import .*", lambda _: loop_saving_at(PROGRAMS["task"], step), source)


def trainer_saving_at(source, step):
    callback = f"""import transformers
class SaveAt(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_save |= state.global_step == {step}
trainer.add_callback(SaveAt)
train("""
    return re.sub(r"(?m)^train\(", callback, source)


def saving_hook(step):
    """Each run saves under a name of its own, or it would move an earlier one's file aside."""
    return f"""def on_train_batch_end(self, *_):
        globals()["trainer"] = self.trainer
        if self.global_step == {step}:
            self.trainer.save_checkpoint("runs/unused-{next(HOOKS)}.ckpt")

    def training_step"""


def module_saving_at(source, step):
    module = PROGRAMS["lightning_module"].replace("def training_step", saving_hook(step))
    return source.replace("from lightning_module import Module", module)


def start_configured(source, folder, **options):
    """Start a program in `folder`, with the arguments of the first command in its docstring."""
    Path(folder).mkdir(exist_ok=True)
    os.chdir(folder)
    command = re.search("launch -n 2 (.*)", source)
    with mock.patch("sys.argv", command[1].split() if command else ["train.py"]):
        names = start(source, ".", **options)
    os.chdir("..")
    return names


def start_dense(source):
    return start(source.replace('"int8"', "None"), "dense")


def plain_torch(every=1, order=None):
    """Train one model per rank on the batches `order`, and average them every so many steps.

    SGD with momentum is linear, so averaging in every step equals averaging the gradients.
    """
    sampler = mt.Sampler(512, 16)
    order = order or [list(map(int, batch)) for _ in range(2) for batch in sampler]
    tasks = [new_task() for _ in range(comm.size)]
    optimizers = [task.make_optimizer() for task in tasks]
    for step, batches in enumerate(zip(*comm.all_gather_object(order), strict=True), 1):
        for task, optimizer, batch in zip(tasks, optimizers, batches, strict=True):
            x, y = task.dataset[batch]
            optimizer.zero_grad()
            task.loss_of(task.net(x), y).backward()
            optimizer.step()
        if step % every == 0:
            mean = sum(flat(task.net.parameters()) for task in tasks) / comm.size
            for task in tasks:
                vector_to_parameters(mean.clone(), task.net.parameters())
        if step == EPOCH:
            average_states(optimizers)
    return mean


def average_states(optimizers):
    """Average the ranks' momenta, as a save does."""
    for states in zip(*(optimizer.state.values() for optimizer in optimizers), strict=True):
        for key in states[0]:
            total = sum(state[key] for state in states)
            for state in states:
                state[key] = total / comm.size


def check_compressed(method):
    assert 0 < method.traffic.sent < method.traffic.dense / 3


@mock.patch("sys.argv", ["train.py", "notes.txt"])
def check_trainer(source):
    """Return the trained model, after comparing a run without a method with `trainer.train()`."""
    plain = start(re.sub(r"(?m)^train\(.*", "trainer.train()", source), "plain")
    assert torch.equal(weights(start_dense(source)), weights(plain))
    return check_restarts(source, trainer_saving_at, signal_at=1, epoch=2)["trainer"].model


def text_data(_):
    from text_data import load_lines

    with mock.patch("sys.argv", ["train.py"]):
        assert len(load_lines()) == 48
    for file in "missing.txt", os.devnull, "tiny/model.safetensors":
        with mock.patch("sys.argv", ["train.py", file]), redirect_stderr(io.StringIO()) as errors:
            with suppress(SystemExit):
                load_lines()
        assert repr(file) in errors.getvalue()


def peft_lora(source):
    from peft import AutoPeftModelForCausalLM

    model = check_trainer(source)
    saved = AutoPeftModelForCausalLM.from_pretrained("resumed/lora/model")
    assert torch.equal(flat(saved.parameters()), flat(model.parameters()))
    assert flat(p for name, p in saved.named_parameters() if "lora_B" in name).any()


def trl_sft(source):
    model = check_trainer(source)
    saved, initial = (type(model).from_pretrained(path) for path in ("resumed/sft/model", "tiny"))
    assert torch.equal(flat(saved.parameters()), flat(model.parameters()))
    assert not torch.equal(flat(saved.parameters()), flat(initial.parameters()))


def accelerate_loop(source):
    if dist.is_initialized():
        dist.destroy_process_group()  # Accelerate chooses another backend name than Lightning
    check_compressed(check_restarts(source, task_saving_at, epoch=EPOCH)["method"])
    assert_close(weights(start_dense(source)), plain_torch())


def loop(source):
    check_restarts(source.replace("128_000", "192"), lambda source, step: source)


def ddp_loop(source):
    check_compressed(check_restarts(source, task_saving_at, epoch=EPOCH)["method"])
    assert_close(weights(start_dense(source)), plain_torch())


def custom_compressor(source):
    traffic = start(source, "unused")["optimizer"].traffic
    assert 0.5 < traffic.sent / traffic.dense < 0.51


def fabric_loop(source):
    check_compressed(check_restarts(source, task_saving_at, epoch=EPOCH)["method"])
    averaging = source.replace('"lean_diloco"', "mt.LocalSGD(every=4)")
    assert_close(weights(start(averaging, "dense")), plain_torch(every=4))


def fsdp2(source):
    check_compressed(check_restarts(source, task_saving_at, epoch=EPOCH, shards=2)["method"])
    start_dense(source)
    expected = plain_torch()
    if comm.rank == 0:
        command = re.search("mpitrain (ckpt export .*)", source)[1].replace("runs/", "dense/")
        assert cli.main(command.split()) == 0
        model = new_task().net
        model.load_state_dict(torch.load("model.pt"))
        assert_close(flat(model.parameters()), expected)


def hsdp_dcp(source):
    whole = check_restarts(source, loop_saving_at, signal_at=4, shards=2)
    check_compressed(whole["method"])


def muon_diloco(source):
    check_restarts(source, task_saving_at)
    # With fixed settings and no rounding, the rounds have a short formula.
    uncompressed = source.replace('"lean_diloco"', '"one_bit_diloco", compressor={"*": None}')
    trained, sampler = weights(start(uncompressed, "dense")), mt.Sampler(512, 16)
    order = [list(map(int, batch)) for _ in range(2) for batch in sampler]
    tasks, center = [new_task() for _ in range(comm.size)], flat(new_task().net.parameters())
    for task in tasks:
        exec(re.search(r"(?s)optimizers = .*?\n]", source)[0], vars(task))
        muon, adamw = (optimizer.param_groups[0] for optimizer in task.optimizers)
        muon["momentum"], adamw["betas"] = 0.8, (0.1, 0.999)
        for group in muon, adamw:
            group["lr"] *= comm.size**0.5 / 4
            group["weight_decay"] /= comm.size**0.5
    outer = torch.optim.SGD([center], lr=1, momentum=0.75, nesterov=True)
    for step, batches in enumerate(zip(*comm.all_gather_object(order), strict=True), 1):
        for task, batch in zip(tasks, batches, strict=True):
            x, y = task.dataset[batch]
            task.net.zero_grad()
            task.loss_of(task.net(x), y).backward()
            for optimizer in task.optimizers:
                optimizer.step()
        if step % 4 == 0:
            center.grad = sum(center - flat(task.net.parameters()) for task in tasks) / comm.size
            outer.step()
            for task in tasks:
                vector_to_parameters(center.clone(), task.net.parameters())
        if step == EPOCH:
            for optimizers in zip(*(task.optimizers for task in tasks), strict=True):
                average_states(optimizers)
    error = (trained - center).norm() / (center - flat(new_task().net.parameters())).norm()
    assert error < 4 * torch.finfo(torch.bfloat16).eps, "in which Muon orthogonalizes"


def lightning_batches():
    sampler, order = torch.utils.data.DistributedSampler(range(512)), []
    for epoch in range(2):
        sampler.set_epoch(epoch)
        order += torch.utils.data.BatchSampler(sampler, 16, drop_last=False)
    return order


def lightning_trainer(source):
    """Each rank poses as a node, by its host name and the launcher's variables."""
    alone = {}
    for _, _, local_rank, local_size in LAUNCHERS.values():
        if local_rank and local_rank in os.environ:
            alone |= {local_rank: "0", local_size: "1"}
    host = mock.patch("socket.gethostname", return_value=f"127.0.0.{comm.rank + 1}")
    with host, mock.patch.dict(os.environ, alone):
        trainer = check_restarts(source, module_saving_at, epoch=EPOCH)["trainer"]
        dense = start_dense(source)
    assert (trainer.num_nodes, trainer.num_devices, trainer.node_rank) == (comm.size, 1, comm.rank)
    check_compressed(trainer.strategy.method)
    assert_close(weights(dense), plain_torch(order=lightning_batches()))


def lightning_hsdp(source):
    """Resume after a crash between the two parts of a save, and compare with plain torch."""
    from torch.distributed.tensor.debug import _clear_sharding_prop_cache

    _clear_sharding_prop_cache()  # it holds the meshes of earlier programs, whose groups are gone
    whole = start(source, "whole")
    check_compressed(whole["trainer"].strategy.method)
    dcp = whole["dcp"]
    with mock.patch.object(dcp, "save", wraps=dcp.save, side_effect=[mock.DEFAULT] * 3 + [Crash]):
        start(source, "resumed")
    assert len(list(Path("resumed/lightning_hsdp").glob("*.ckpt"))) == 2
    for updates in EPOCH, 0:
        again = start(source, "resumed")
        assert again["updates"] == updates
        assert_close(full_weights(again), full_weights(whole), rtol=0, atol=0)

    source = source.replace('"lean_diloco"', "mt.LocalSGD(every=4)")
    source = source.replace("max_epochs=2", "max_epochs=2, val_check_interval=3")
    first = start(source, "dense", crash_at=4)["trainer"].callback_metrics["val_loss"]
    start(source, "dense", crash_at=EPOCH + 2)
    # Both ranks of a replica train on the batches of both.
    orders = comm.all_gather_object(lightning_batches())
    order = [a + b for a, b in zip(orders[comm.rank], orders[comm.rank ^ 1], strict=True)]
    assert_close(full_weights(start(source, "dense")), plain_torch(every=4, order=order))
    task = new_task()
    vector_to_parameters(plain_torch(every=3, order=order[:3]), task.net.parameters())
    x, y = task.dataset[:64]
    assert_close(first, task.loss_of(task.net(-x), -y))


def lightning_cli(source):
    whole = check_restarts(source, module_saving_at, start_configured)
    synchronizer = whole["trainer"].strategy.synchronizer
    assert synchronizer == mt.LeanDiLoCo(overlap=True)


def lightning_hydra(source):
    whole = check_restarts(source, module_saving_at, start_configured)
    check_compressed(whole["trainer"].strategy.method)
    assert len(list(Path("resumed/runs/small").glob("rank-*.log"))) == comm.size


def tensorboard_logging(source):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    def logged(folder, tag, purge=True):
        log = EventAccumulator(f"{folder}/board/events", purge_orphaned_data=purge).Reload()
        return [(event.step, event.value) for event in log.Scalars(tag)]

    def saving_at(source, step):
        return f"{source}        run._state.saves.is_requested |= run.step == {step}\n"

    source = source.replace("log_every=1", f"log_every=1, save_every={EPOCH}")
    optimizer = check_restarts(source, saving_at, epoch=EPOCH)["optimizer"]
    assert len(os.listdir("whole/board/events")) == 1
    for tag in "loss", "sent_bytes":
        assert logged("resumed", tag) == logged("whole", tag) != logged("resumed", tag, purge=False)
        assert [step for step, _ in logged("resumed", tag)] == list(range(1, 2 * EPOCH + 1))
    assert sum(value for _, value in logged("resumed", "sent_bytes")) == optimizer.traffic.sent
    check_compressed(optimizer)
    assert_close(weights(start_dense(source)), plain_torch())


def trl_lora(source):
    """`resume_from_checkpoint=None` resumes only in an automatic restart."""
    starts = Counter()

    def start_in_job(source, folder, **options):
        restarts = str(starts[folder])
        starts[folder] += 1
        with mock.patch.dict(os.environ, SLURM_JOB_ID="1", SLURM_RESTART_COUNT=restarts):
            return start(source, folder, **options)

    check_restarts(source, trainer_saving_at, start_in_job, signal_at=1)


def hydra_template(source):
    def saving_at(source, step):
        return source.replace("def training_step", saving_hook(step))

    source = source.replace("PORTED", str(PORTED))
    whole = check_restarts(source, saving_at, start_configured)
    assert whole["trainer"].checkpoint_callback.best_model_score is not None


def diffusion_ema(source):
    if dist.is_initialized():
        dist.destroy_process_group()
    check_compressed(check_restarts(source, loop_saving_at)["method"])


def check(name):
    """Check an example with the function of the same name."""
    globals()[name](PROGRAMS[name])


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    os.environ.pop("MPITRAIN_RUN_DIR", None)  # or the first stop would apply to all later runs
    with listing.one_lister():
        for name in sys.argv[2:]:
            check(name)
            print(f"recipe passed: {name}", flush=True)
