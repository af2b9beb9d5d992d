"""`mpitrain submit`: each rendering is the one that is kept, is sound bash, says its reasons."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from mpitrain import cli
from mpitrain.cli.submit import plan
from mpitrain.cli.submit.main import main, read
from mpitrain.cli.submit.render import reasons
from mpitrain.cli.submit.render import render as rendered
from mpitrain.errors import UsageError

pytest.importorskip("jinja2")
ROOT = Path(__file__).resolve().parents[3]
JOBS = ROOT / "jobs"
sys.path.insert(0, str(JOBS))
import render  # noqa: E402  jobs/render.py

SCRIPTS = render.scripts()
ASK = ["submit", str(JOBS / "train_text.toml"), "--nodes", "2", "--time", "4:00:00"]


def test_every_rendering_is_the_one_that_is_kept():
    kept = {name: (JOBS / name).read_text() for name in render.KEPT}
    assert kept == {name: SCRIPTS[name] for name in kept}, "run: python jobs/render.py"
    assert {path.name for path in (JOBS / "rendered").iterdir()} == {
        Path(name).name for name in kept if name.startswith("rendered")
    }


def test_every_template_is_rendered():
    used = {template for template, _ in plan.TEMPLATES.values()} | set(plan.KINDS.values()) - {""}
    assert used == {
        str(path.relative_to(JOBS)) for path in JOBS.rglob("*.j2") if path.parent.name != "parts"
    }


@pytest.mark.long
@pytest.mark.few(4)
@pytest.mark.parametrize("name", SCRIPTS)
def test_bash_and_shellcheck_accept_it(name, tmp_path):
    script = tmp_path / Path(name).name
    script.write_text(SCRIPTS[name])
    subprocess.run(["bash", "-n", script], check=True)
    shellcheck = shutil.which("shellcheck")
    if not shellcheck:
        assert "CI" not in os.environ, "shellcheck is missing: apt-get install shellcheck"
        pytest.skip("shellcheck is not installed: apt-get install shellcheck")
    subprocess.run([shellcheck, "--severity=warning", script], check=True)


@pytest.mark.parametrize("name", SCRIPTS)
def test_the_scheduler_reads_every_line_that_is_for_it(name):
    lines = SCRIPTS[name].splitlines()
    first = next(i for i, line in enumerate(lines) if line and not line.startswith("#"))
    assert not any(re.match("#(SBATCH|PBS|BSUB)", line) for line in lines[first:])
    assert max(map(len, lines)) <= 120 and "{" + "{" not in SCRIPTS[name]


@pytest.mark.parametrize("name", [name for name in SCRIPTS if "train" in name])
def test_a_script_that_trains_strictly_ends_by_the_outcome(name):
    text = SCRIPTS[name]
    assert "set -euo pipefail" in text and "ulimit -c 0" in text or "local" in name
    assert text.count('mpitrain launch -n "$ranks"') == 1, "one launch line"
    for case in ("done) exit 0", "requeue | lost)", "stop) exit 76"):
        assert case in text


def test_every_site_says_where_its_numbers_come_from():
    for path in (JOBS / "sites").glob("*.toml"):
        site = plan.made(plan.Site, read(path), path.name)
        assert site.source and (
            site.tested
            or "never run"
            in "".join(text for name, text in SCRIPTS.items() if f"train-{path.stem}." in name)
        )


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A current directory with jobs/ and an environment, as in the repository after `make`."""
    (tmp_path / "jobs").symlink_to(JOBS)
    (tmp_path / ".venv" / "bin").mkdir(parents=True)
    (tmp_path / ".venv" / "bin" / "python").touch()
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_print_writes_the_script_and_nothing_else(capsys, project):
    assert cli.main([*ASK, "--site", "lumi", "--print"]) == 0
    out, err = capsys.readouterr()
    assert out.startswith("#!/usr/bin/env bash\n") and err == ""
    assert (
        out.partition("#SBATCH")[2] == SCRIPTS["rendered/train-lumi.sbatch"].partition("#SBATCH")[2]
    )


def test_what_is_not_in_the_folder_is_taken_from_the_installation(capsys, project):
    shutil.rmtree(project / ".venv")
    (project / "jobs").unlink()
    assert (
        cli.main(["submit", "jobs/train_text.toml", "--site", "jobs/sites/lumi.toml", "--print"])
        == 0
    )
    printed = capsys.readouterr().out.splitlines()
    assert f"python={sys.executable}" in printed
    assert f'program=({JOBS}/train_text.py --steps 20000 --out "$run_dir")' in printed


@pytest.mark.parametrize("site", ["lumi", "generic-pbs", "generic-lsf"])
def test_a_variable_of_the_configuration_is_set_last(capsys, project, site):
    (project / "mine.toml").write_text(
        'name = "mine"\nprogram = ["train.py"]\nenv = {OMP_NUM_THREADS = "3"}\n'
    )
    assert cli.main(["submit", "mine.toml", "--site", site, "--print"]) == 0
    assert re.findall("OMP_NUM_THREADS=(.*)", capsys.readouterr().out)[-1] == "3"


def test_explained_it_is_the_same_script_with_reasons():
    plain = SCRIPTS["rendered/train-generic-infiniband.sbatch"].splitlines()
    explained = SCRIPTS["rendered/explained-generic-infiniband.sbatch"].splitlines()
    assert [line for line in explained if line in plain] == plain
    added = [line for line in explained if line not in plain]
    assert len(added) > 12 and all(line.lstrip().startswith("# ") for line in added)


def test_a_reason_becomes_a_comment_above_its_line_or_nothing():
    text = "  a=1  #? because\nb\n\nc"
    assert reasons(text, explain=True) == "  # because\n  a=1\nb\n\nc\n"
    assert reasons(text, explain=False) == "  a=1\nb\n\nc\n"


@pytest.mark.parametrize(
    "words, expected",
    [
        (["a b", "$x", ""], "'a b' '$x' ''"),
        ([5], "5"),
        (["{run_dir}"], '"$run_dir"'),
        (["--out={run_dir}/a b"], """--out="$run_dir"'/a b'"""),
        (["--seed={task}$x"], """--seed="$SLURM_ARRAY_TASK_ID"'$x'"""),
    ],
)
def test_words_reach_the_program_as_they_were_written(words, expected):
    assert plan.words(words) == expected


@pytest.mark.parametrize(
    "text, expected",
    [
        ("90", "01:30:00"),
        ("4:00:00", "04:00:00"),
        ("1-02:03:04", "26:03:04"),
        ("1-2", "26:00:00"),
        ("0:30:00", "00:30:00"),
    ],
)
def test_times_are_understood(text, expected):
    assert plan.clock(text) == expected


def test_a_time_that_may_be_hours_or_minutes_is_refused(capsys):
    for text in ("90", "4:00:00", "1-2"):
        assert main([*ASK[1:], "--site", "lumi", "--time", text, "--print"]) == 0
        assert capsys.readouterr().err == ""
    with pytest.raises(UsageError, match="=4:30:00 for 4 h 30 min, or --time=0:04:30 for 4 min"):
        main([*ASK[1:], "--site", "lumi", "--time", "4:30", "--print"])


@pytest.mark.parametrize(
    "words, said",
    [
        (["--site", "lumy"], "did you mean 'lumi'"),
        (["--site", "jobs/sites/lumy.toml"], "no such file; did you mean 'jobs/sites/lumi.toml'"),
        (["--site", "lumi", "--time", "soon"], "--time='soon'"),
        (["--site", "lumi", "--time", "0:00"], "--time='0:00'"),  # Slurm: without a limit
        (["--site", "lumi", "--time", "1:75:00"], "--time='1:75:00'"),
        (["--site", "lumi", "--nodes", "0"], "--nodes=0"),
        (["--site", "polaris", "--kind", "bench"], "needs Slurm, but the site 'polaris' uses pbs"),
        (["--site", "lumi", "--kind", "trian"], "did you mean 'train'"),
        (["--site", "lumi", "--chain", "0"], "--chain=0"),
        (["--site", "lumi", "--array", "1..3"], "--array='1..3': give tasks, as 0-9"),
        (["--site", "polaris", "--array", "1-3"], "needs a training job under Slurm"),
    ],
)
def test_a_mistake_is_named_with_the_nearest_right_word(words, said):
    with pytest.raises(UsageError, match=re.escape(said)):
        main([*ASK[1:], *words])


@pytest.mark.parametrize("tasks", ["0-9", "7", "1,3,5", "0-9:2%2", "1-3,7%1"])
def test_an_array_is_a_line_for_slurm(tasks, capsys):
    assert main([*ASK[1:], "--site", "lumi", "--print", "--array", tasks]) == 0
    assert f"\n#SBATCH --array={tasks}\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    "text, said",
    [
        ('name = "a"\nprogram = ["x", "{task}"]', "give --array"),
        ('name = "a"\nprogramm = []', "did you mean 'program'"),
        ('name = "a"', "has no 'program'"),
        ('name = "a"\nprogram = "x"', "not of type list"),
        ("name = ", "run.toml: "),
        ('name = "a b"\nprogram = []', "letters and digits"),
        ('name = "a"\nprogram = ["a\\u0000"]', r"program: 'a\x00' has a NUL character"),
        ('name = "a"\nprogram = []\nenv = {"A $(b)" = "1"}', "'A $(b)' is not the name of a"),
        ('name = "a"\nprogram = []\ndirectives = ["-p a\\nb"]', r"'-p a\nb' has a line break"),
    ],
)
def test_a_wrong_configuration_is_one_line(tmp_path, text, said):
    path = tmp_path / "run.toml"
    path.write_text(text)
    with pytest.raises(UsageError, match=re.escape(said)):
        main([str(path), "--site", "lumi", "--print"])


def test_templates_of_ones_own_may_be_saved_anywhere_and_a_wrong_one_is_named(project, capsys):
    shutil.copytree(JOBS, project / "own", ignore=shutil.ignore_patterns("__pycache__"))
    for path in (project / "own").rglob("*.j2"):
        path.write_bytes(path.read_text().replace("\n", "\r\n").encode("utf-8-sig"))
    ask = [*ASK[1:], "--site", "lumi", "--print", "--jobs", str(project / "own")]
    assert main(ask) == 0
    assert (
        capsys.readouterr().out.partition("#SBATCH")[2]
        == SCRIPTS["rendered/train-lumi.sbatch"].partition("#SBATCH")[2]
    )
    (project / "own" / "parts" / "begin.sh.j2").write_text("\n{% if %}")
    with pytest.raises(UsageError, match=r"own/parts/begin.sh.j2, line 2: Expected an expression"):
        main(ask)


def test_a_template_may_do_without_a_part_only_if_it_says_so(tmp_path):
    (tmp_path / "a.j2").write_text("one\n{% include 'local.j2' ignore missing %}two\n")
    assert rendered(tmp_path, "a.j2", {}) == "one\ntwo\n"
    (tmp_path / "local.j2").write_text("mine\n")
    assert rendered(tmp_path, "a.j2", {}) == "one\nmine\ntwo\n"
    (tmp_path / "a.j2").write_text("{% include 'parts/gone.j2' %}")
    with pytest.raises(UsageError, match=r"/parts/gone.j2: no such template"):
        rendered(tmp_path, "a.j2", {})


@pytest.fixture
def fake_slurm(tmp_path, monkeypatch):
    """A directory with an sbatch that notes its words and counts jobs; the current directory."""
    sbatch = tmp_path / "bin" / "sbatch"
    sbatch.parent.mkdir()
    sbatch.write_text('#!/bin/bash\necho "$*" >> calls\necho "$((100 + $(wc -l < calls)));c"\n')
    sbatch.chmod(0o755)
    monkeypatch.setenv("PATH", f"{sbatch.parent}:{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_chain_is_submitted_each_link_after_the_one_before(fake_slurm, capsys):
    assert main([*ASK[1:], "--site", "lumi", "--chain", "3", "--jobs", str(JOBS)]) == 0
    (script,) = fake_slurm.glob("train_text-*.sbatch")
    assert (fake_slurm / "calls").read_text().splitlines() == [
        f"--parsable {script.name}",
        f"--parsable --dependency=afterany:101 {script.name}",
        f"--parsable --dependency=afterany:102 {script.name}",
    ]
    assert "--no-requeue" in script.read_text()
    assert capsys.readouterr().out.splitlines()[-1] == f"submitted 103: {script.name}"


def test_a_pbs_chain_is_submitted_at_once_and_shares_a_run_directory(fake_slurm):
    qsub = (fake_slurm / "bin" / "sbatch").rename(fake_slurm / "bin" / "qsub")
    qsub.write_text(qsub.read_text().replace(";c", ".server"))
    assert main([*ASK[1:], "--site", "generic-pbs", "--chain", "3", "--jobs", str(JOBS)]) == 0
    (script,) = fake_slurm.glob("train_text-*.pbs")
    assert (fake_slurm / "calls").read_text().splitlines() == [
        script.name,
        f"-W depend=afterany:101.server {script.name}",
        f"-W depend=afterany:102.server {script.name}",
    ]
    assert "run_dir=runs/$PBS_JOBNAME" in script.read_text().splitlines()


def submit_to_mock(folder, name, code, *options):
    (folder / "bin" / name).write_text(f'#!/bin/bash\necho "$*" >> calls\n{code}\n')
    (folder / "bin" / name).chmod(0o755)
    site = {"sbatch": "lumi", "qsub": "generic-pbs", "bsub": "generic-lsf"}[name]
    return main([*ASK[1:], "--site", site, "--jobs", str(JOBS), *options])


@pytest.mark.parametrize(
    "name, line, job",
    [
        ("sbatch", "7;cluster", "7"),
        ("sbatch", "Submitted batch job 7 on cluster c", "7"),
        ("qsub", "7[].pbs-1.site.org", "7[].pbs-1.site.org"),
        ("bsub", "Job <7> is submitted to default queue <normal>.", "7"),
    ],
)
def test_a_sites_messages_are_shown_and_not_taken_for_the_job(fake_slurm, capsys, name, line, job):
    code = rf"printf 'Welcome; \xff\n2027\n{line}\n30 hours are left\n'; echo lowered >&2"
    options = [] if name == "bsub" else ["--chain=2"]

    assert submit_to_mock(fake_slurm, name, code, *options) == 0

    shown = capsys.readouterr()
    assert all(one.startswith(f"submitted {job}: ") for one in shown.out.splitlines())
    assert "Welcome; \ufffd\n2027\n30 hours are left\nlowered\n" in shown.err
    assert not options or f"afterany:{job} " in (fake_slurm / "calls").read_text()


@pytest.mark.parametrize(
    "code, message",
    [
        ("echo no such account; echo refused >&2; exit 1", "no such account\nrefused"),
        ("echo accepted", "no job id, so the chain ends after 1 of 2 jobs"),
    ],
)
def test_a_chain_ends_at_a_reply_without_a_job(fake_slurm, code, message):
    with pytest.raises(UsageError, match=message):
        submit_to_mock(fake_slurm, "sbatch", code, "--chain=2")
    assert len((fake_slurm / "calls").read_text().splitlines()) == 1


def test_without_an_answer_the_user_learns_that_the_job_may_exist(fake_slurm, monkeypatch):
    monkeypatch.setitem(main.__globals__, "SUBMIT_SECONDS", 0.1)
    with pytest.raises(UsageError, match="the job may exist; look at 'squeue --me'"):
        submit_to_mock(fake_slurm, "sbatch", "exec sleep 600")


def test_a_dry_run_submits_and_writes_nothing(fake_slurm, capsys):
    assert main([*ASK[1:], "--site", "lumi", "--dry-run", "--jobs", str(JOBS)]) == 0
    assert not list(fake_slurm.glob("*.sbatch")) and not (fake_slurm / "calls").exists()
    told = capsys.readouterr().out
    assert re.search(r"\(\d+ lines\) and run: sbatch --parsable train_text-\S+\.sbatch\n$", told)


def test_runs_that_are_submitted_at_once_have_scripts_of_their_own(fake_slurm, monkeypatch):
    monkeypatch.setattr("time.strftime", lambda *_: "now")
    for size in ("1.5b", "1.3b", "1.3b"):
        Path("run.toml").write_text(f'name = "gpt-{size}"\nprogram = ["train.py", "{size}"]')
        assert main(["run.toml", "--site", "generic-ethernet"]) == 0
    assert sorted(map(str, Path().glob("*.sbatch"))) == [
        "gpt-1.3b-now-2.sbatch",
        "gpt-1.3b-now.sbatch",
        "gpt-1.5b-now.sbatch",
    ]
    assert "program=(train.py 1.5b)" in Path("gpt-1.5b-now.sbatch").read_text()


def test_without_the_scheduler_the_remedy_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UsageError, match="'qsub': no such command"):
        main([*ASK[1:], "--site", "polaris", "--jobs", str(JOBS)])


def printed(capsys, keys, *options, site="lumi"):
    Path("run.toml").write_text(f'name = "a"\n{keys}')
    assert main(["run.toml", "--site", site, "--print", *options]) == 0
    return capsys.readouterr()


@pytest.mark.parametrize("site", ["lumi", "polaris", "generic-lsf", "local"])
@pytest.mark.parametrize(
    "expand, expected",
    [
        ("expand = true", ["/s s/hf", "/s s/out", "--in=/h/data"]),
        ("", ["${S}/hf", "$S/out", "--in=~/data"]),
    ],
)
def test_bash_expands_variables_on_request_and_nothing_else(
    capsys, project, site, expand, expected
):
    out, err = printed(
        capsys,
        expand
        + """
        program = ["$S/out", "--in=~/data", "a~ $(echo b) `echo c` * it's"]
        run_dir = "$S/my run"
        env = {HF = "${S}/hf"}""",
        site=site,
    )
    lines = re.findall(r"(?m)^(?:run_dir|program|export HF)=.*\n", out)
    script = "".join(lines) + 'printf "%s\\n" "$run_dir" "$HF" "${program[@]}"'
    words = subprocess.check_output(
        ["bash", "-c", script], env={"S": "/s s", "HOME": "/h"}, stdin=subprocess.DEVNULL, text=True
    ).splitlines()
    assert words == ["/s s/my run", *expected, "a~ $(echo b) `echo c` * it's"]
    assert ("stay literal" in err) == (not expand)


@pytest.mark.parametrize("site", ["generic-ethernet", "polaris", "generic-lsf", "local"])
def test_every_launch_of_a_script_stages_the_environment(capsys, project, site):
    out, _ = printed(capsys, 'program = ["a.py"]\nstage_env = "$TMPDIR/a $(b)"', site=site)
    option = """ --stage-env="$TMPDIR"'/a $(b)' """
    launches = out.count("-m mpitrain launch") + out.count("preflight --transports")
    assert out.count(option) == launches > 0


def test_setup_lines_and_numbers_stay_as_typed(capsys, project):
    setup = ["", "A=${name#?}  ", "cat <<END\na \n\n\n\nb #? c\nEND"]
    out, _ = printed(
        capsys, f'program = ["a.py", 3.10, 5e-4, 1_000.5]\nsetup = {json.dumps(setup)}'
    )
    assert "\n".join(["", *setup, "set -u"]) in out and "(a.py 3.10 0.0005 1000.5)" in out


def test_nodes_time_and_account_come_from_the_configuration(capsys, project):
    keys = 'program = ["gone.py"]\nnodes = 3\ntime = "90:30"\ndirectives = ["-A lab"]'
    out, err = printed(capsys, keys)
    assert "--nodes=3\n" in out and "--time=01:30:30\n" in out and "YOURS" not in out
    assert "'gone.py': no such script" in err and "warn_seconds" not in err
    assert "--nodes=2\n" in printed(capsys, keys, "--nodes", "2")[0]
    with pytest.raises(UsageError, match="warn_seconds=180 in a job of 120 s"):
        printed(capsys, keys, "--time", "2")


def test_the_tasks_of_an_array_cannot_share_a_run_directory(capsys, project):
    with pytest.raises(UsageError, match="would overwrite each other"):
        printed(capsys, 'program = ["a.py"]\nrun_dir = "out"', "--array", "0-2")


PROGRAM = 'program = ["a.py"]\n'


@pytest.mark.parametrize("kind", [[], ["--chain", "2"], ["--array", "0-2"]])
def test_restarts_keep_a_slurm_job_alive_and_flags_win_over_keys(capsys, project, kind):
    keys = PROGRAM + "nodes = 4\nmax_restarts = 9\nspare_nodes = 2\nmin_nodes = 3"
    out, _ = printed(capsys, keys, "--max-restarts", "5", *kind)
    for line in (
        "#SBATCH --nodes=6",
        "#SBATCH --no-kill",
        "nodes=4",
        "max_restarts=5",
        "min_nodes=3",
    ):
        assert re.search(f"(?m)^{line}( |$)", out)


@pytest.mark.parametrize("site", ["polaris", "generic-lsf", "local"])
def test_without_slurm_the_launcher_gets_only_the_number_of_restarts(capsys, project, site):
    out, _ = printed(capsys, PROGRAM, "--max-restarts", "5", site=site)
    assert "\nmax_restarts=5 " in out and '(--max-restarts "$max_restarts")' in out
    assert "--min-nodes" not in out and "srun" not in out


@pytest.mark.parametrize(
    "keys, options, site, said",
    [
        ("", "--max-restarts=-1", "lumi", "--max-restarts=-1: give at least 0"),
        ("", "--standby=torch", "lumi", "standby='torch' (--standby): it has no effect without"),
        ("standby = 'a b'", "--max-restarts=1", "lumi", "give module names"),
        ("spare_nodes = -1", "", "lumi", "spare_nodes=-1 (--spare-nodes): give a number that"),
        ("", "--max-restarts=1 --min-nodes=0", "lumi", "--min-nodes=0: give at least 1"),
        ("nodes = 2", "--max-restarts=1 --min-nodes=3", "lumi", "give at most 2"),
        ("nodes = 2", "--min-nodes=1", "lumi", "give --max-restarts too"),
        ("", "--chain=2 --spare-nodes=1", "lumi", "give --max-restarts too"),
        ("spare_nodes = 1", "--max-restarts=1", "polaris", "only under Slurm"),
        ("max_restarts = 1", "--kind=apptainer", "lumi", "can only requeue"),
        ("", "--kind=bench --max-restarts=1", "lumi", "does not train"),
    ],
)
def test_restarts_that_cannot_work_are_refused(capsys, project, keys, options, site, said):
    with pytest.raises(UsageError, match=re.escape(said)):
        printed(capsys, PROGRAM + keys, *options.split(), site=site)


def test_a_job_that_measures_ignores_the_keys_of_restarts(capsys, project):
    keys = PROGRAM + "max_restarts = 1\nspare_nodes = 1"
    out, _ = printed(capsys, keys, "--kind=bench")
    assert "#SBATCH --nodes=1\n" in out and "no-kill" not in out


def test_restarts_are_refused_if_the_users_template_drops_them(capsys, project):
    for folder in ("parts", "slurm"):
        (project / "own" / folder).mkdir(parents=True)
    (project / "own/slurm/train.sbatch.j2").write_text("{{ nodes + spare_nodes }}")
    own = ["--jobs", "own", "--site", str(JOBS / "sites/lumi.toml")]
    keys = PROGRAM + "spare_nodes = 2"
    assert printed(capsys, keys, *own).out == "3\n"
    with pytest.raises(UsageError, match="max_restarts=1: .* copy the templates from mpitrain"):
        printed(capsys, keys, *own, "--max-restarts=1")
