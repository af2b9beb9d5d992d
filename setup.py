"""The steps that setup.cfg cannot say: copy jobs/ into the package, and compile native/ into it.

Without a compiler the installation goes on and mpitrain runs its Python executor; one line says so.
"""

import runpy
import shutil
import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

try:
    from setuptools.command.bdist_wheel import bdist_wheel
except ImportError:  # setuptools before 70.1
    from wheel.bdist_wheel import bdist_wheel

HERE = Path(__file__).resolve().parent
NATIVE = runpy.run_path(str(HERE / "native" / "build.py"))
NOT_INSTALLED = shutil.ignore_patterns("__pycache__", "rendered", "render.py")


class BuildWithNative(build_py):
    """Copies the modules and jobs/, then compiles the shared library beside them."""

    def run(self):
        if not self.editable_mode:  # an older installation from this folder has left its files
            shutil.rmtree(Path(self.build_lib) / "mpitrain", ignore_errors=True)
        super().run()
        output = NATIVE["OUTPUT"]
        if not self.editable_mode:
            package = Path(self.build_lib) / "mpitrain"
            output = package / "_native" / output.name
            shutil.copytree(HERE / "jobs", package / "jobs", ignore=NOT_INSTALLED)
        try:
            NATIVE["build"](output)
        except NATIVE["BuildError"] as error:
            print(
                f"mpitrain: native part not built: {error}; the Python executor is used",
                file=sys.stderr,
            )
        try:
            NATIVE["build_cuda"](output.with_name(NATIVE["CUDA_OUTPUT"].name))
        except NATIVE["BuildError"] as error:
            print(
                f"mpitrain: not built for GPUs: {error}; torch's kernels are used", file=sys.stderr
            )


class PlatformWheel(bdist_wheel):
    """One wheel for every Python of a platform.

    The library needs no Python, and the extension module uses its stable ABI.
    """

    def finalize_options(self):
        super().finalize_options()
        self.root_is_pure = False

    def get_tag(self):
        return "py3", "none", super().get_tag()[2]


setup(cmdclass={"build_py": BuildWithNative, "bdist_wheel": PlatformWheel})
