"""The Apptainer template and docs/containers.md, with conda-forge's Apptainer.

mpiexec takes the place of srun. The image borrows this machine's Python, so the page's definition
file is not built: that needs a registry, and takes minutes.
"""

import sys
from pathlib import Path

import pytest
from launched import execute, fake, mpitrain
from pages import blocks
from plans import ROOT

from mpitrain.runtime import launch

pytestmark = pytest.mark.rare
PREFIX = ROOT / "build" / "apptainer"
SRUN = """
import os, sys
os.execvp("mpiexec", ["mpiexec", "-n", "2", *sys.argv[sys.argv.index("apptainer"):]])
"""
PROGRAM = """
import os, torch, mpitrain as mt

comm = mt.init()
model = torch.nn.Linear(1 << 18, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model)
model(torch.full((1 << 18,), 1.0 + comm.rank)).backward()
optimizer.step()
assert os.path.exists("/in-image")
namespaces = set(comm.all_gather_object(os.readlink("/proc/self/ns/user")))
print(f"weights {model.weight.unique().tolist()}, namespaces {len(namespaces)}")
"""


def make_image(image):
    """Make an empty directory image; return the host's folders that give it this Python."""
    system = [path for path in ("/usr", "/bin", "/lib", "/lib64", "/etc") if Path(path).exists()]
    borrowed = list(dict.fromkeys([*system, sys.base_prefix, sys.prefix, str(ROOT)]))
    for path in (*borrowed, "/dev", "/proc", "/sys", "/tmp", "/var/tmp", "/in-image"):
        (image / path[1:]).mkdir(parents=True, exist_ok=True)
    return borrowed


@pytest.fixture
def environ(tmp_path, monkeypatch):
    """The variables of a job in `tmp_path`, which is the current directory and has train.sif."""
    if not (PREFIX / "bin" / "apptainer").exists():
        channel = "--override-channels", "--channel=conda-forge"
        execute("micromamba", "create", "-y", "-p", PREFIX, *channel, "apptainer=1.4", code=0)
    monkeypatch.chdir(tmp_path)
    fake(tmp_path, "srun", SRUN)
    fake(tmp_path, "scontrol", "print('JobState=RUNNING Restarts=0')")
    path = f"{tmp_path}:{Path(sys.executable).parent}:/usr/bin:/bin"
    return launch.rank_environment({}) | {
        "PATH": f"{path}:{PREFIX / 'bin'}",
        "APPTAINERENV_PATH": path,
        "APPTAINER_BIND": ",".join(f"{x}:{x}:ro" for x in make_image(Path("train.sif"))),
        "APPTAINER_USERNS": "1",
        "APPTAINER_CONFIGDIR": str(tmp_path / "config"),
        "SLURM_SUBMIT_DIR": str(tmp_path),
        "SLURM_JOB_ID": "7",
        "SLURM_CPUS_PER_TASK": "1",
    }


def test_the_template_trains_in_containers_that_share_a_namespace(environ):
    Path("train.py").write_text(PROGRAM)
    Path("run.toml").write_text('name = "a"\nprogram = ["train.py"]\nrun_dir = "run"')
    options = "--site=generic-ethernet", "--kind=apptainer", f"--jobs={ROOT / 'jobs'}"
    Path("script").write_text(mpitrain("submit", "run.toml", "--print", *options, code=0).stdout)

    ended = execute("bash", "script", environ=environ, code=0)

    assert ended.stdout.count("weights [-1.5], namespaces 1") == 2, ended
    assert "outcome: done" in ended.stdout


@pytest.mark.parametrize(("first_word", "steps"), [("apptainer exec", 20), ("srun", 1000)])
def test_the_commands_of_the_page_train_the_ddp_script(environ, first_word, steps):
    Path("train.py").write_text(blocks("cluster.md", "python")[0].text)
    (commands,) = (x.text for x in blocks("containers.md", "sh") if x.text.startswith(first_word))
    del environ["SLURM_JOB_ID"]

    ended = execute("bash", "-ec", commands, environ=environ, code=0)

    assert "2 ranks on cpu" in ended.stdout and f"saved step {steps}," in ended.stdout, ended
