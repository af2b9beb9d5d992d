"""The system tests: each starts the command itself, as a user does, in processes of its own."""

from contextlib import closing

import pytest
from launched import Launch
from manual import Manual
from plans import ROOT

from mpitrain.runtime import launch


@pytest.fixture(scope="session")
def shell():
    """The environment of this process as a shell would have it: not that of a rank."""
    environ = launch.rank_environment({})
    environ.pop("OMP_NUM_THREADS", None)  # what the tests themselves run with
    return environ


@pytest.fixture
def environ(shell):
    """A copy of `shell` that the test may change."""
    return dict(shell)


@pytest.fixture
def run_launch(environ, tmp_path):
    """Return a function that runs `mpitrain launch` with a program of `programs`, to its end."""

    def run(ranks, program, *arguments, options=(), variables=None):
        with Launch(
            ranks, program, arguments, options, {**environ, **(variables or {})}, tmp_path
        ) as started:
            return started.finish()

    return run


@pytest.fixture
def start_launch(environ, tmp_path):
    """Return a function that starts `mpitrain launch` and returns it running."""
    running = []

    def start(ranks, program, *arguments, options=()):
        running.append(Launch(ranks, program, arguments, options, environ, tmp_path))
        return running[-1]

    yield start
    for launched in running:
        launched.__exit__()


@pytest.fixture(scope="session")
def libraries(shell, tmp_path_factory):
    """The variables that add the libraries of `make recipes`, and keep them off the network."""
    found = [str(path) for path in ROOT.glob(".venv/recipes/lib/python*/site-packages")]
    if not found:
        report = pytest.fail if "CI" in shell else pytest.skip
        report("the recipes' libraries are not installed: run `make recipes`")
    paths = ":".join(filter(None, [*found, shell.get("PYTHONPATH")]))
    home = tmp_path_factory.mktemp("hf")
    return {"PYTHONPATH": paths, "HF_HUB_OFFLINE": "1", "HF_HOME": str(home)}


@pytest.fixture(scope="session")
def manual(shell, tmp_path_factory):
    """A Manual, which runs the examples of all pages in one launch."""
    with closing(Manual(tmp_path_factory.mktemp("manual"), shell)) as opened:
        yield opened
