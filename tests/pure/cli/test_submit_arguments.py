"""Random arguments reach the program byte for byte, through every script and every restart."""

import json
import os
import random
import re
import subprocess
import sys
from pathlib import Path

import pytest

from mpitrain.cli import main
from mpitrain.cli.launcher import main as launcher
from mpitrain.cli.submit import plan
from mpitrain.runtime import arguments

pytest.importorskip("jinja2")
PIECES = [
    *" \t\n\r\x0b\x1c\x01\x7f\x85\u2028é漢😀'\"\\$`!*?~#%:;&|<>(){}[]=,-a0",
    *("#?", "\r\n", " \n", "\n\n\n", "\\\n", "\\x41", "%41", "$(echo a)", "${HOME}", "{{ 1 }}"),
    *("{% if %}", "\n#SBATCH --hold\n", "\n#PBS -h\n", "\n#BSUB -H\n"),
]
WORDS = ["", ":", "--", "-h", "-ho", "-n", "-m", "--mca", "--map-by", "--print", arguments.FLAG]
# In place of Python: notes its arguments and $VALUE, and asks for one restart.
PYTHON = """#!/bin/bash
[[ $3 == launch ]] || exit 0
while [[ $1 != --run-dir ]]; do shift; done
if [[ -e first ]]; then name=second outcome=done; else name=first outcome=requeue; fi
printf '%s\\0' "$VALUE" "${@:3}" > $name
echo 0 >> "$2/starts"
printf '%s\\n\\n' $outcome > "$2/outcome"
"""
# Runs the script again, with only the variable that -v names.
QSUB = """#!/bin/bash
[[ $3 == -v && $4 == run_dir ]] && PBS_JOBID=2 exec bash "$5"
"""


def random_words(seed, count, pieces=PIECES):
    rng = random.Random(seed)
    words = ["".join(rng.choices(pieces, k=rng.randrange(1, 7))) for _ in range(count)] + WORDS
    rng.shuffle(words)
    return words


@pytest.fixture
def environ(tmp_path, monkeypatch):
    """The variables of a job of any scheduler, whose commands do nothing."""
    monkeypatch.chdir(tmp_path)
    for name, text in {"python": PYTHON, "qsub": QSUB, "scontrol": "#!/bin/sh\n"}.items():
        Path(name).write_text(text)
        Path(name).chmod(0o755)
    Path("nodes").write_text("a\n")
    ones = "SLURM_JOB_ID SLURM_JOB_NUM_NODES SLURM_NTASKS_PER_NODE SLURM_CPUS_PER_TASK PBS_JOBID"
    return {
        "PATH": f"{tmp_path}:{os.defpath}",
        "PBS_NODEFILE": "nodes",
        **dict.fromkeys([*ones.split(), "LSB_DJOB_NUMPROC", "LSB_JOBID"], "1"),
        **dict.fromkeys(["SLURM_SUBMIT_DIR", "PBS_O_WORKDIR", "LS_SUBCWD"], str(tmp_path)),
    }


@pytest.mark.parametrize(
    "seed, options, submissions",
    [
        (0, "--site generic-ethernet", 2),
        (1, "--site generic-ethernet --kind chain --explain", 2),
        (2, "--site generic-pbs", 1),  # it submits its successor
        (3, "--site generic-lsf", 2),
        (4, "--site local", 1),  # it restarts by itself
    ],
)
def test_a_script_passes_them_on_at_every_start(environ, capsys, seed, options, submissions):
    words = random_words(seed, 300)
    value, run_dir = "".join(words), "runs/a b,'c\"\n}"
    keys = {"name": "a", "python": "./python", "run_dir": run_dir}
    keys["program"] = ["train.py", *words, "--out={run_dir}"]
    lines = [f"{key} = {json.dumps(given, ensure_ascii=False)}" for key, given in keys.items()]
    lines.append(f"env.VALUE = {json.dumps(value, ensure_ascii=False)}")
    Path("run.toml").write_text("\n".join(lines).replace("\x7f", "\\u007f"), encoding="utf-8")
    assert main(["submit", "run.toml", *options.split(), "--print"]) == 0
    text = capsys.readouterr().out
    assert "\r" not in text and not re.search(r"(?m)^#(SBATCH --hold|PBS -h|BSUB -H)", text)
    script = Path(next(iter(re.findall(r"WORKDIR/(a-\S+\.pbs)", text)), "script"))
    script.write_text(text, encoding="utf-8")
    Path(run_dir).mkdir(parents=True)
    Path(run_dir, "job.log").symlink_to(Path("nodes").absolute())
    for _ in range(submissions):
        subprocess.run(["bash", script], env=environ, timeout=60, capture_output=True, check=False)
    expected = [word.encode() for word in (value, "train.py", *words, f"--out={run_dir}")]
    for start in ("first", "second"):
        assert Path(start).read_bytes().split(b"\0")[:-1] == expected
    assert Path("nodes").read_text() == "a\n"


def test_srun_passes_them_into_a_container(environ, capsys):
    words = ["train.py", *random_words(8, 100)]
    text = f'name = "a"\nprogram = {json.dumps(words, ensure_ascii=False)}'
    Path("run.toml").write_text(text.replace("\x7f", "\\u007f"), encoding="utf-8")
    Path("srun").write_text("#!/bin/bash\nprintf '%s\\0' \"$@\" > given\n")
    Path("srun").chmod(0o755)
    assert (
        main(["submit", "run.toml", "--site", "generic-ethernet", "--kind", "apptainer", "--print"])
        == 0
    )
    Path("script").write_text(capsys.readouterr().out, encoding="utf-8")
    environ["SLURM_JOB_NAME"] = "a"
    subprocess.run(["bash", "script"], env=environ, timeout=60, capture_output=True, check=False)
    given = list(map(os.fsdecode, Path("given").read_bytes().split(b"\0")[:-1]))
    assert ":" not in given
    assert arguments.restore(given[given.index("mpitrain.start") + 1 :]) == words


@pytest.mark.parametrize(
    "device, offered, expected",
    [("nvidiactl", "--sharens", ["--nv", "--sharens"]), ("kfd", "", ["--rocm"]), ("none", "", [])],
)
def test_a_container_gets_the_hosts_gpus_and_one_namespace(
    environ, capsys, device, offered, expected
):
    Path("run.toml").write_text('name = "a"\nprogram = ["train.py"]\nrun_dir = "run"')
    for name, code in {"srun": 'echo "$@" > given', "apptainer": f"echo {offered}"}.items():
        Path(name).write_text(f"#!/bin/bash\n{code}\n")
        Path(name).chmod(0o755)
    Path(device).touch()
    assert (
        main(["submit", "run.toml", "--site=generic-ethernet", "--kind=apptainer", "--print"]) == 0
    )
    Path("script").write_text(capsys.readouterr().out.replace("-e /dev/", "-e "))
    subprocess.run(["bash", "script"], env=environ, timeout=60, check=True)
    given = Path("given").read_text().split()
    assert given[given.index("--bind") + 2 : given.index("train.sif")] == expected


@pytest.mark.parametrize("own, expected", [({}, "native"), ({"PMIX_MCA_psec": "munge"}, "munge")])
def test_a_containers_pmix_does_not_look_for_munge_unless_told(environ, capsys, own, expected):
    Path("run.toml").write_text('name = "a"\nprogram = ["train.py"]\nrun_dir = "run"')
    for name, code in {"srun": 'echo "$PMIX_MCA_psec" > given', "apptainer": ""}.items():
        Path(name).write_text(f"#!/bin/bash\n{code}\n")
        Path(name).chmod(0o755)
    main(["submit", "run.toml", "--site=generic-ethernet", "--kind=apptainer", "--print"])
    Path("script").write_text(capsys.readouterr().out)
    environ.pop("PMIX_MCA_psec", None)

    subprocess.run(["bash", "script"], env=environ | own, timeout=60, check=True)

    assert Path("given").read_text().strip() == expected


def test_a_module_may_be_joined_to_its_option():
    assert launcher.parse_options(["-n", "1", "-mmodule", "a", "-n"]).module == [
        "module",
        "a",
        "-n",
    ]


def test_bytes_that_are_not_utf8_are_quoted_for_bash():
    words = random_words(5, 100, [*PIECES, "\udc80", "\udcff"])
    printed = subprocess.check_output(
        ["bash"], input=f"printf '%s\\0' {plan.words(words)}".encode(), timeout=60
    )
    assert printed.split(b"\0")[:-1] == [word.encode("utf-8", "surrogateescape") for word in words]


@pytest.mark.parametrize("program", [["-m", "module"], [__file__], ["--", "true"]])
@pytest.mark.parametrize("first", WORDS)
def test_the_launcher_takes_none_of_them_for_its_own(program, first):
    words = [*program, first, *random_words(6, 20)]
    command = launcher._program(launcher.parse_options(["-n", "1", "--print", "--nodes=1", *words]))
    assert command[:3] == [sys.executable, "-m", "mpitrain.start"]
    assert arguments.restore(command[3:]) == words and not arguments.at_risk(command)


@pytest.mark.long
@pytest.mark.parametrize("encoded", [True, False])
def test_mpiexec_passes_them_on(tmp_path, encoded):
    words = random_words(7, 200, [*PIECES, "\udc80", "\udcff"])
    words = [word for word in words if encoded or not arguments.at_risk([word])]
    (tmp_path / "note.py").write_text(
        "import os, sys\n"
        "open(os.environ['RANK'], 'wb').write(b'\\0'.join(map(os.fsencode, sys.argv[1:])))\n"
    )
    command = [sys.executable, "-m", "mpitrain", "launch", "-n", "3", "note.py", *words]
    subprocess.run(command, cwd=tmp_path, timeout=120, check=True)
    for rank in "012":
        assert (tmp_path / rank).read_bytes().split(b"\0") == list(map(os.fsencode, words))
