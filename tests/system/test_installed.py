"""Installed from a wheel, an archive of the sources or a git URL, the example trains anywhere.

Each way builds from a fresh copy of this tree, without the network, into a folder of its own. The
programs then start in an empty folder, and see nothing of the repository.
"""

import json
import os
import shutil
import sys
import tarfile
from functools import cache
from pathlib import Path

import pytest
from launched import execute, mpitrain

ROOT = Path(__file__).resolve().parents[2]
NOT_SOURCES = shutil.ignore_patterns(
    ".git", ".venv*", "build", "dist", "*.egg-info", "runs", "*.so", "__pycache__", ".*_cache"
)
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--no-cache-dir", "-q")
OFFLINE = ("--no-index", "--no-deps", "--no-build-isolation")
SMALL = (
    "--layers=1",
    "--width=16",
    "--context=16",
    "--batch=4",
    "--data=text.txt",
    "--out=runs/mine",
)


def run(*words, folder):
    """Run a command that must succeed; compile quickly, and nothing for GPUs."""
    done = execute(
        *map(str, words), cwd=folder, environ={**os.environ, "CFLAGS": "-O0", "NVCC": "false"}
    )
    assert done.returncode == 0, done.stdout + done.stderr


def sdist(source, folder):
    """Make the archive of the sources; return its path."""
    run(
        sys.executable,
        "-c",
        "import sys, setuptools.build_meta as b; b.build_sdist(sys.argv[1])",
        folder,
        folder=source,
    )
    (archive,) = folder.glob("*.tar.gz")
    return archive


def wheel(source, folder):
    """Build the wheel; return its path."""
    run(*PIP, "wheel", *OFFLINE, "-w", folder, source, folder=folder)
    (built,) = folder.glob("*.whl")
    return built


def git_url(source, folder):
    """Make the tree a repository; return its URL."""
    for words in (
        ["init", "-q"],
        ["add", "-A"],
        ["-c", "user.name=a", "-c", "user.email=a@b.c", "commit", "-q", "-m", "all"],
    ):
        run("git", *words, folder=source)
    return f"git+file://{source}"


@pytest.fixture(scope="module")
def install(tmp_path_factory):
    """Return a function that installs the package in one way, once; the sources are gone then."""

    @cache
    def into(way):
        folder = tmp_path_factory.mktemp(way.__name__)
        source, packed, site = (folder / name for name in ("source", "packed", "site"))
        shutil.copytree(ROOT, source, ignore=NOT_SOURCES)
        packed.mkdir()
        run(
            *PIP,
            "install",
            *OFFLINE,
            "--no-compile",
            "--target",
            site,
            way(source, packed),
            folder=folder,
        )
        shutil.rmtree(source)
        return site

    return into


@pytest.mark.long
def test_the_archive_has_every_file_of_the_repository(tmp_path):
    source, packed = tmp_path / "source", tmp_path / "packed"
    shutil.copytree(ROOT, source, ignore=NOT_SOURCES)
    files = {str(path.relative_to(source)) for path in source.rglob("*") if path.is_file()}
    packed.mkdir()
    with tarfile.open(sdist(source, packed)) as archive:
        inside = {name.partition("/")[2] for name in archive.getnames()}
    assert files - inside <= {".gitignore"}


@pytest.mark.rare
def test_each_way_installs_the_same_files(install):
    files = [
        {
            str(path.relative_to(site))
            for path in site.rglob("*")
            if "dist-info" not in str(path) and "__pycache__" not in str(path)
        }
        for site in map(install, (sdist, wheel, git_url))
    ]
    assert files[0] == files[1] == files[2]
    assert {"mpitrain/jobs/train_text.py", "mpitrain/_native/libmpitrain.so"} <= files[0]


@pytest.mark.long
def test_outside_a_checkout_the_example_trains_saves_and_goes_on(install, environ, tmp_path):
    site = install(sdist)
    (tmp_path / "text.txt").write_text("".join(f"{n} times {n} is {n * n}.\n" for n in range(300)))
    environ["PYTHONPATH"] = f"{site}:{environ['PYTHONPATH']}"
    options = {"environ": environ, "cwd": tmp_path, "code": 0}
    first = mpitrain("launch", "-n", 2, "jobs/train_text.py", "--steps=2", *SMALL, **options)
    assert f"the installed one is run, {site}" in first.stderr

    (tmp_path / "run.toml").write_text(
        'name = "more"\nranks_per_node = 1\n'
        f"program = {json.dumps(['jobs/train_text.py', '--steps=3', *SMALL])}\n"
    )
    again = mpitrain("submit", "run.toml", "--site", "local", **options)  # its script goes on
    assert "resuming from step 2 in runs/mine" in again.stdout
    assert {path.name for path in tmp_path.glob("runs/mine/checkpoints/*.h5")} == {
        "step-00000002.h5",
        "step-00000003.h5",
    }
