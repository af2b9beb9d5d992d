"""The pages on clusters, batch jobs, GPUs and RDMA, as far as one machine without a GPU goes."""

import re

import pytest
import torch
from pages import blocks
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector

pytestmark = pytest.mark.long


def train_in_plain_torch(batches, **options):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))
    optimizer = torch.optim.SGD(model.parameters(), **options)
    for x in batches:
        optimizer.zero_grad()
        mse_loss(model(x), x.mean(dim=1, keepdim=True)).backward()
        optimizer.step()
    return parameters_to_vector(model.parameters()).detach()


def batches_of_two_ranks(steps):
    generators = [torch.Generator().manual_seed(rank) for rank in range(2)]
    for _ in range(steps):
        yield torch.cat([torch.randn(32, 64, generator=generator) for generator in generators])


def submit_commands(page):
    shell = "".join(block.text for block in blocks(page, "sh"))
    return re.findall(r"^mpitrain submit [^#\n]*", shell, re.MULTILINE)


def test_the_resumed_ddp_script_has_the_weights_of_plain_torch(manual):
    resumed = manual.follow("cluster.md").runs[1]

    generators = (torch.Generator().manual_seed(step) for step in range(50))
    batches = (torch.randn(64, 64, generator=generator) for generator in generators)
    expected = train_in_plain_torch(batches, lr=0.01, momentum=0.9)
    torch.testing.assert_close(resumed.weights, [expected, expected])


def test_the_doctor_and_the_training_job_each_ask_for_two_nodes_of_four_gpus(manual):
    folder = manual.follow("cluster.md").folder
    doctor, training = submit_commands("cluster.md")

    for command in (doctor, training):
        script = manual.execute(f"{command} --print", folder).output
        options = set(re.findall(r"^#SBATCH (\S+)", script, re.MULTILINE))
        assert {"--nodes=2", "--ntasks-per-node=4", "--gpus-per-node=4"} <= options, command


def test_the_local_job_saves_the_weights_of_plain_torch(manual):
    page = manual.follow("../jobs/README.md")

    loaded = manual.execute("mpitrain launch -n 2 train.py runs/mine", page.folder)

    expected = train_in_plain_torch(batches_of_two_ranks(100), lr=0.05)
    torch.testing.assert_close(loaded.weights[0], expected)


def test_every_submit_command_of_the_jobs_page_gives_a_script(manual):
    folder = manual.follow("../jobs/README.md").folder
    commands = [line for line in submit_commands("../jobs/README.md") if "jobs/" not in line]

    assert len(commands) > 4
    for command in commands:
        assert "#!/usr/bin/env bash" in manual.execute(f"{command} --print", folder).output


def test_the_gpu_program_has_the_weights_of_plain_torch_on_cpus(manual):
    run = manual.follow("gpus.md").runs[0]

    expected = train_in_plain_torch(batches_of_two_ranks(100), lr=0.05)
    torch.testing.assert_close(run.weights, [expected, expected])


def test_the_programs_of_the_rdma_page_print_what_it_shows(manual):
    assert len(manual.follow("rdma.md").runs) == 2
