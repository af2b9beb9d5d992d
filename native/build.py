"""Compile native/ into one shared library, without mpi.h, and an extension module beside it.

    python native/build.py [--output FILE] [--sanitize]

The default FILE is mpitrain/_native/libmpitrain.so, where mpitrain looks for it. CC names the
compiler (default: cc, then gcc, then clang); CFLAGS are added. Where there is an nvcc (NVCC names
it), folds.cu becomes a library of its own beside it, unless that is newer than its sources.
The extension module (see again.c) is left out where there is no Python.h.
Standard library only, for setup.py calls `build` before anything is installed.
"""

import argparse
import os
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
OUTPUT = HERE.parent / "mpitrain" / "_native" / "libmpitrain.so"
CUDA_OUTPUT = OUTPUT.with_name("libmpitrain_cuda.so")
EXTENSION = "again.abi3.so"
EXTENSION_SOURCES = ("again.c", "books.c", "operand.c", "resting.c")
CUDA_SOURCES = ("folds.cu", "folds.h", "build.py")
WARNINGS = ["-Wall", "-Wextra", "-Wshadow", "-Wstrict-prototypes"]
# -ffp-contract=off: a fused multiply-add would not leave the bits that numpy leaves
FLAGS = ["-std=c11", "-D_GNU_SOURCE", "-O3", "-fPIC", "-ffp-contract=off", "-fno-math-errno",
         "-pthread", *WARNINGS]
X86 = {"avx2": ["-mavx2", "-mf16c"],
       "avx512": ["-mavx512f", "-mavx512bw", "-mavx512dq", "-mavx512vl", "-mavx2", "-mf16c"]}
# Machine code for data-centre GPUs of today, and PTX, which the driver translates, for later ones:
# each architecture more takes its time to compile. -fmad=false: as -ffp-contract=off above.
NVCC_FLAGS = ["-std=c++17", "-O3", "-fmad=false", "--shared", "--cudart=static", "--threads=0",
              "-gencode=arch=compute_80,code=sm_80",
              "-gencode=arch=compute_90,code=[sm_90,compute_90]",
              "-Xcompiler=-fPIC,-fvisibility=hidden,-ffp-contract=off,-Wall"]
SANITIZE = ["-fsanitize=address,undefined", "-fno-sanitize-recover=undefined", "-g"]


class BuildError(Exception):
    """The library was not built; the message is one line."""


def compiler():
    """Return the compiler's command as a list; raises BuildError if there is none."""
    for name in filter(None, (os.environ.get("CC"), "cc", "gcc", "clang")):
        command = shlex.split(name)
        if shutil.which(command[0]):
            return command
    raise BuildError("no C compiler (cc, gcc, clang, or the one that CC names)")


def build(output=OUTPUT, sanitize=False):
    """Compile into `output` and return it; raises BuildError with the first complaint."""
    output = Path(output)
    command = compiler() + FLAGS + (SANITIZE if sanitize else [])
    command += shlex.split(os.environ.get("CFLAGS", ""))
    x86 = platform.machine().lower() in ("x86_64", "amd64")
    jobs = [("runner.c", "runner", []), ("runs.c", "runs", []), ("slots.c", "slots", []),
            ("exchanges.c", "exchanges", []), ("distance.c", "distance", []),
            ("in_place.c", "in_place", []), ("regions.c", "regions", []), ("ops.c", "ops", []),
            ("bulk.c", "bulk", []), ("casts.c", "casts", []), ("blocks.c", "blocks", []),
            ("select.c", "select", []), ("sparse.c", "sparse", []), ("gate.c", "gate", []),
            ("exit_status.c", "exit_status", []), ("sweeps.c", "sweeps", []),
            ("samples.c", "samples", []), ("all_to_all.c", "all_to_all", []),
            ("single_copy.c", "single_copy", []),
            ("choose.c", "choose", ["-DMT_X86"] if x86 else []),
            ("folds.c", "plain", ["-DMT_VARIANT=plain"])]
    if x86:
        jobs += [("folds.c", name, [f"-DMT_VARIANT={name}", *flags]) for name, flags in X86.items()]
    output.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        objects = [f"{folder}/{name}.o" for _, name, _ in jobs]
        for (source, _, flags), target in zip(jobs, objects, strict=True):
            _run([*command, *flags, "-c", str(HERE / source), "-o", target])
        made = f"{output}.{os.getpid()}"  # renamed when whole: ranks may have the old one mapped
        _run([*command, "-shared", *objects, "-lm", "-o", made])
        os.replace(made, output)
    _build_extension(command, output.with_name(EXTENSION))
    return output


def _build_extension(command, output):
    """Compile the extension module into `output`, where it can be; it is not needed."""
    output.unlink(missing_ok=True)  # what was built for another Python, or another interface
    headers = sysconfig.get_path("include")
    if not Path(headers, "Python.h").exists():
        return
    made = f"{output}.{os.getpid()}"
    try:
        _run([*command, "-shared", "-isystem", headers, "-o", made,
              *(str(HERE / source) for source in EXTENSION_SOURCES)])
        os.replace(made, output)
    except BuildError as error:
        print(f"native/again.c is left out: {error}", file=sys.stderr)


def nvcc():
    """Return nvcc's command, None if there is none; raises BuildError for a wrong NVCC."""
    if os.environ.get("NVCC") == "none":
        return None
    if os.environ.get("NVCC"):
        command = shlex.split(os.environ["NVCC"])
        if not command or shutil.which(command[0]) is None:
            raise BuildError(f"NVCC={os.environ['NVCC']!r}: there is no such program; unset it, "
                             "give the path of nvcc, or skip the GPU kernels with NVCC=none")
        return command
    home = os.environ.get("CUDA_HOME") or "/usr/local/cuda"
    found = shutil.which("nvcc") or shutil.which(f"{home}/bin/nvcc")
    return found and [found]


def build_cuda(output=CUDA_OUTPUT):
    """Compile folds.cu into `output` if that is older; return it, None where there is no nvcc."""
    output, command = Path(output), nvcc()
    if command is None:
        return None
    changed = max((HERE / source).stat().st_mtime for source in CUDA_SOURCES)
    if not output.exists() or output.stat().st_mtime < changed:
        output.parent.mkdir(parents=True, exist_ok=True)
        made = f"{output}.{os.getpid()}"
        _run([*command, *NVCC_FLAGS, str(HERE / "folds.cu"), "-o", made])
        os.replace(made, output)
    return output


def _run(command):
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        lines = [line for line in done.stderr.splitlines() if "error" in line] or [done.stderr]
        raise BuildError(f"{command[0]} failed: {lines[0].strip()}")
    if done.stderr:
        sys.stderr.write(done.stderr)


def main():
    """Build, and say in one line what came of it."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--output", default=OUTPUT, help="the file to make")
    parser.add_argument("--sanitize", action="store_true",
                        help="with the address and undefined-behaviour sanitizers")
    options = parser.parse_args()
    try:
        print(f"built {build(options.output, options.sanitize)}")
    except BuildError as error:
        sys.exit(f"native part not built: {error}; mpitrain works without it, slower")
    if Path(options.output) == OUTPUT:
        try:
            print(f"built {build_cuda() or 'nothing for GPUs: there is no nvcc'}")
        except BuildError as error:
            sys.exit(f"not built for GPUs: {error}; torch's own kernels are used")


if __name__ == "__main__":
    main()
