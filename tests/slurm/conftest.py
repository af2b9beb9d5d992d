"""The Slurm of this session: three nodes, taken down at its end. Root and Debian packages needed.

Without root the tests fail rather than skip: `make slurm-test` installs what they need.
"""

import pytest
from cluster.emulated import Cluster
from slurm.batch import Slurm
from slurm.job import STEPS, bits


@pytest.fixture(scope="session")
def slurm(tmp_path_factory):
    """Slurm on three nodes, up for the whole session. They share every `tmp_path`."""
    with Cluster(3, shared=[tmp_path_factory.getbasetemp()]) as cluster, Slurm(cluster) as slurm:
        yield slurm


@pytest.fixture(scope="session")
def straight(slurm, tmp_path_factory):
    """The bits of a run that nothing interrupted."""
    job = slurm.submit(tmp_path_factory.mktemp("straight"), STEPS)
    job.wait("COMPLETED")
    return bits(job)


def pytest_addoption(parser):
    parser.addoption("--repeat", type=int, default=1, help="run each test so many times")


def pytest_generate_tests(metafunc):
    if (count := metafunc.config.getoption("repeat", 1)) > 1:
        metafunc.fixturenames.append("repetition")
        metafunc.parametrize("repetition", range(count))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Show the ends of Slurm's logs with a failure, because they are removed after the session."""
    report = yield
    if report.failed and (slurm := item.funcargs.get("slurm")):
        for log in sorted(slurm.logs.glob("slurm*.log")):
            lines = log.read_text(errors="replace").splitlines()
            report.sections.append((log.name, "\n".join(lines[-40:])))
    return report


@pytest.fixture(autouse=True)
def no_job_left(request):
    """Cancel what a test has left in the session's queue: it would hold up the following ones."""
    slurm = request.getfixturevalue("slurm") if "slurm" in request.fixturenames else None
    yield
    if slurm:
        slurm.run("scancel", "--user=root")
