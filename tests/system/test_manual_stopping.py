"""The examples of stopping.md, launching.md and commands.md do what the pages show."""

import re
import shlex
import signal
import socket
import subprocess

import pytest
import torch
from launched import LIMIT
from pages import Block, blocks, shows
from torch.nn.functional import mse_loss

from mpitrain.cli.doctor import checks, training
from mpitrain.cli.doctor import main as doctor

pytestmark = pytest.mark.long
SLEEP = "time.sleep(0.1)"
# In place of the reader's finger. The request shows one step later, which is the page's step 39.
AWAIT_CTRL_C = """if step == 38:
        if comm.rank == 0:
            print("press Ctrl-C")
        while not __import__("os").path.exists("runs/mine/stop"):
            time.sleep(0.01)
        time.sleep(mt.utils.request_files.POLL_SECONDS)"""
# An uncaught error would end the shared ranks.
PRINT_ERROR = """import mpitrain
try:
    exec({!r})
except mpitrain.errors.Error as error:
    print(type(error).__name__, ":", error)"""


def sessions(page) -> list[Block]:
    """Return the blocks that `follow` leaves out: they need a reader, or depend on the machine."""
    return [block for block in blocks(page, "text") if block.commands()]


def program():
    return blocks("stopping.md", "python")[0].text


def as_on_the_page(output):
    return output.replace(f"on {socket.gethostname()}", "on node1")


def train_in_plain_torch():
    """Return the weights after 100 steps on the batches of both ranks."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    generators = [torch.Generator().manual_seed(rank) for rank in range(2)]
    for _ in range(100):
        x = torch.cat([torch.randn(32, 64, generator=generator) for generator in generators])
        optimizer.zero_grad()
        mse_loss(model(x), x.mean(dim=1, keepdim=True)).backward()
        optimizer.step()
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def run_with_ctrl_c(command, folder, environ):
    """Return what a terminal shows of a command that gets SIGINT when its program asks for it."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    shown = ""
    with subprocess.Popen(shlex.split(command), cwd=folder, env=environ, **pipes) as launcher:
        for line in launcher.stdout:
            if "press Ctrl-C" in line:
                launcher.send_signal(signal.SIGINT)
            else:
                shown += line
        assert launcher.wait(LIMIT) == 76, shown
    return shown


def test_a_run_that_is_stopped_and_resumed_has_the_weights_of_plain_torch(manual):
    stop, resume, _ = (block.commands() for block in sessions("stopping.md"))
    (launch, launch_shows), (status, status_shows) = stop
    folder = manual.new_folder()
    (folder / "train.py").write_text(program().replace(SLEEP, AWAIT_CTRL_C))

    stopped = run_with_ctrl_c(launch, folder, manual.environ)
    assert shows(launch_shows, stopped), stopped
    printed = as_on_the_page(manual.execute(status, folder).output)
    assert shows(status_shows, re.sub(", .* s a save", "", printed)), printed

    resumed = manual.run(program().replace(SLEEP, ""), folder)
    assert resume[0][0] == launch and shows(resume[0][1], resumed.output), resumed.output
    torch.testing.assert_close(resumed.weights[0], train_in_plain_torch())


def test_the_report_of_a_hang_names_the_lines_in_which_the_ranks_are(manual):
    report = manual.follow("stopping.md").runs[0].output
    lines = ["", *blocks("stopping.md", "python")[1].text.splitlines()]

    waiting, missing = map(int, re.findall(r"hang.py:(\d+)", report.splitlines()[0]))
    assert "comm.barrier()" in lines[waiting] and "time.sleep" in lines[missing]


def test_the_options_of_the_page_do_not_change_the_training(manual):
    folder = manual.follow("stopping.md").folder
    source = (folder / "train.py").read_text()

    run = manual.run(source.replace('os.environ["MPITRAIN_RESTART_COUNT"]', '"1"'))
    torch.testing.assert_close(run.weights[0], train_in_plain_torch())
    manual.run((folder / "hang.py").read_text().replace("3600", "0"))


def test_a_rank_that_changes_its_weights_gives_the_error_of_the_page(manual):
    drift = "model[0].weight.data.mul_(1 - 0.1 * comm.rank)"
    source = program().replace(SLEEP, drift).replace("step < 100", "step < 5")

    output = manual.run(PRINT_ERROR.format(source)).output
    assert shows("... " + blocks("stopping.md", "text")[-1].text, output), output


def test_a_killed_rank_is_restarted_from_the_last_save(manual):
    folder = manual.follow("stopping.md").folder
    for command, shown in sessions("stopping.md")[2].commands():
        output = as_on_the_page(manual.execute(f"{command} 2>&1", folder).output)
        assert shows(shown, output), output


def test_the_ranks_greet_each_other_under_the_launcher_and_under_mpirun(manual):
    manual.follow("launching.md")


def test_the_program_for_torch_distributed_runs_under_each_launcher(manual):
    folder = manual.follow("launching.md").folder
    for command in blocks("launching.md", "sh")[0].text.splitlines():
        if not command.startswith("srun"):
            assert "2 ranks took part" in manual.execute(command, folder).output


def test_the_doctor_prints_what_the_page_shows(manual, capsys):
    manual.follow("commands.md")
    ((_, installation),), ((_, train),) = (block.commands() for block in sessions("commands.md"))
    facts = doctor.Facts(torch="2.16.0+cpu", mpi="MPICH 5.0.2", h5py="3.16.0")

    doctor.tell({}, doctor.examine(facts), as_json=False)
    assert shows(installation, capsys.readouterr().out)
    names = [*checks.CHECKS, *training.CHECKS, "nccl network"]
    assert set(re.findall(r"(?m)^[A-Z]{4}  (.*?)  ", train)) <= set(names)
    assert f"\n{len(names)} checks: " in train
