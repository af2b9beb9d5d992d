"""`LeanDiLoCo` continues stored checkpoints: its own, and those of `OneBitDiLoCo`."""

import copy
from pathlib import Path

import pytest
import torch
from methods import batch, loss_of, values

import mpitrain as mt
from mpitrain.comm.threaded import run

pytestmark = pytest.mark.filterwarnings("error")
RELEASED = Path(__file__).parents[1] / "released"
NODES = 0, 0, 1, 1
WRITTEN = {  # by `write`; af840808 wrote those of OneBitDiLoCo
    "one-bit-diloco": ("OneBitDiLoCo", {}),
    "one-bit-diloco-overlap-nodes": ("OneBitDiLoCo", {"overlap": True, "between": "nodes"}),
    "lean-diloco": ("LeanDiLoCo", {}),
}


def start(comm, method, options):
    net = torch.nn.Linear(24, 16, dtype=torch.float64)
    inner, synchronizer = torch.optim.AdamW(net.parameters(), 0.01), getattr(mt, method)
    return net, mt.DistributedOptimizer(inner, net, comm, synchronizer=synchronizer(2, **options))


def train(net, opt, steps):
    for step in steps:
        opt.zero_grad()
        loss_of(net, batch(opt.comm.rank, step)).backward()
        opt.step()
    return values(net)


def held(net, opt):
    """Return the weights, the outer momentum and the state of the rounds."""
    method = opt.full_state_dict()["mpitrain"]["method"]
    return copy.deepcopy([values(net), method["kept"]["outer momentum"], method["rounds"]])


def write(name):
    """Store a checkpoint of step 7, and what the run held then."""

    def program(comm):
        net, opt = start(comm, *WRITTEN[name])
        train(net, opt, range(7))
        with mt.Checkpoints(RELEASED / name, comm=comm) as checkpoints:
            checkpoints.save(7, net, opt)
        return held(net, opt)

    torch.save(run(len(NODES), program, nodes=NODES)[0], RELEASED / name / "expected.pt")


def resumed(name, method, options, folder):
    """Return what a resumed run holds, and what `write` has stored beside the checkpoint."""
    (folder / "step-00000007.h5").write_bytes((RELEASED / name / "step-00000007.h5").read_bytes())

    def program(comm):
        net, opt = start(comm, method, options)
        with mt.Checkpoints(folder, comm=comm) as checkpoints:
            assert checkpoints.load(net, opt) == 7
        loaded = held(net, opt)
        train(net, opt, range(7, 9))
        return loaded

    found = run(len(NODES), program, nodes=NODES, turns=True, seconds=20)[0]
    return found, torch.load(RELEASED / name / "expected.pt")


@pytest.mark.parametrize(
    "name, method",
    [
        ("one-bit-diloco", "LeanDiLoCo"),
        ("one-bit-diloco-overlap-nodes", "LeanDiLoCo"),
        ("lean-diloco", "OneBitDiLoCo"),
    ],
)
def test_the_other_method_continues_quietly_with_the_outer_momentum(name, method, tmp_path, caplog):
    found, expected = resumed(name, method, WRITTEN[name][1], tmp_path)
    assert found[0].equal(expected[0])
    assert not caplog.messages
    for key, momentum in expected[1].items():  # LeanDiLoCo keeps 8 bits
        torch.testing.assert_close(found[1][key], momentum, rtol=0, atol=momentum.abs().max() / 64)


def test_its_own_checkpoint_restores_what_the_run_held(tmp_path):
    found, expected = resumed("lean-diloco", *WRITTEN["lean-diloco"], tmp_path)
    assert found[2]["way"]["noise"] == expected[2]["way"]["noise"]
    torch.testing.assert_close(found[:2], expected[:2], rtol=0, atol=0)
