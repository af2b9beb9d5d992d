"""`make` installs the build of torch that fits the machine: which options pip is given.

The index is a server of this test's; pip is `echo`.
"""

import http.server
import os
import socket
import subprocess
import threading
from pathlib import Path

import pytest
from patience import PATIENCE

ROOT = Path(__file__).resolve().parents[3]

LAPTOP = "GPU=", "SCHEDULER="


@pytest.fixture
def index():
    """The address of an index that has torch."""

    class Index(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200 if self.path == "/cpu/torch/" else 404)
            self.end_headers()

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Index) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/cpu"
        server.shutdown()


def asked(folder, *variables, **environ):
    """Return what pip is told to install torch with."""
    (folder / ".created").touch()
    clean = {
        name: value
        for name, value in os.environ.items()
        if name not in ("TORCH_ARGS", "MAKEFLAGS", "http_proxy", "HTTP_PROXY")
    }
    done = subprocess.run(
        [
            "make",
            "-s",
            "-o",
            f"{folder}/.created",
            f"{folder}/.packages",
            f"VENV={folder}",
            "PIP=echo pip",
            f"PATIENCE={PATIENCE}",
            *variables,
        ],
        cwd=ROOT,
        env={**clean, **environ},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=True,
    )
    (last,) = (line for line in done.stdout.splitlines() if line.endswith(" torch"))
    assert last.startswith("pip install -c constraints.txt")
    return last.split()[4:-1]


def test_without_a_gpu_it_is_the_build_for_cpus(tmp_path, index):
    assert asked(tmp_path, f"TORCH_CPU={index}", *LAPTOP) == ["--index-url", index]


def test_with_a_gpu_it_is_the_default_one(tmp_path, index):
    assert asked(tmp_path, f"TORCH_CPU={index}", "GPU=/dev/nvidiactl", "SCHEDULER=") == []


def test_on_a_login_node_it_is_the_default_one(tmp_path, index):
    (tmp_path / "bsub").touch(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    assert asked(tmp_path, f"TORCH_CPU={index}", "GPU=", PATH=path) == []


def test_an_index_that_does_not_have_it_is_left_for_the_default_one(tmp_path, index):
    assert asked(tmp_path, f"TORCH_CPU={index}/other", *LAPTOP) == []


def test_an_index_that_is_silent_is_given_up(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        index = f"http://127.0.0.1:{silent.getsockname()[1]}/cpu"
        assert asked(tmp_path, f"TORCH_CPU={index}", *LAPTOP, "PATIENCE=0.2") == []


@pytest.mark.parametrize("args", ["", "--index-url http://127.0.0.1:9/own"])
def test_what_the_user_says_wins(tmp_path, index, args):
    assert asked(tmp_path, f"TORCH_CPU={index}", *LAPTOP, TORCH_ARGS=args) == args.split()
