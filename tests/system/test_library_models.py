"""Other libraries' models in the own loop, DDP and FSDP2; the programs have the checks."""

import re

import pytest
from exports import needs_torchscript
from launched import PROGRAMS, SHARED_LIMIT, mpitrain
from plans import ROOT
from shared_launch import SharedLaunch, selected

pytestmark = [pytest.mark.frameworks, pytest.mark.long]
PROGRAM = PROGRAMS / "library_models.py"
NAMES = re.findall(r"@model\ndef (\w+)", PROGRAM.read_text())
CASES = [pytest.param(x, marks=needs_torchscript if "scripted" in x else ()) for x in NAMES]
QUANTIZED = PROGRAMS / "quantized_models.py"
QUANTIZED_CASES = re.findall(r"@case\ndef (\w+)", QUANTIZED.read_text())


@pytest.fixture(scope="module")
def launch(request, shell, libraries, tmp_path_factory):
    environ = shell | libraries
    environ["PYTHONPATH"] += f":{ROOT / 'tests' / 'support'}"
    options = {"environ": environ, "timeout": SHARED_LIMIT}

    def start(cases):
        out = tmp_path_factory.mktemp("models")
        return mpitrain("launch", "-n", 2, PROGRAM, out, *cases, **options)

    return SharedLaunch(2, selected(request, NAMES), start)


@pytest.mark.parametrize("case", CASES)
def test_it_trains_resumes_and_exports(launch, case):
    errors = launch.check(case).stderr
    assert "save() will refuse" not in errors
    if case.startswith("fno"):
        assert "keeps its own" not in errors


@pytest.fixture(scope="module")
def quantized_launch(request, shell, libraries, tmp_path_factory):
    folder = ROOT / ".venv" / "recipes" / "quantization"
    assert folder.exists(), "torchao and bitsandbytes are not installed: run `make recipes`"
    environ = shell | libraries
    environ["PYTHONPATH"] += f":{folder}:{ROOT / 'tests' / 'support'}"
    options = {"environ": environ, "timeout": SHARED_LIMIT}

    def start(cases):
        out = tmp_path_factory.mktemp("quantized")
        return mpitrain("launch", "-n", 2, QUANTIZED, out, *cases, **options)

    return SharedLaunch(2, selected(request, QUANTIZED_CASES), start)


@pytest.mark.parametrize("case", QUANTIZED_CASES)
def test_torchao_and_bitsandbytes(quantized_launch, case):
    assert "save() will refuse" not in quantized_launch.check(case).stderr
