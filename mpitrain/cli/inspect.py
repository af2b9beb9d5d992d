"""`mpitrain ckpt`: look at checkpoints, and tidy them up. No training program is needed, no MPI.

A CHECKPOINT is a path to one, or to a directory of them, whose newest sound one is then meant.
"""

import argparse
import contextlib
import glob
import importlib.util
import json
import os
import sys
from pathlib import Path

from mpitrain.checkpoint.format import divergence
from mpitrain.checkpoint.format.layout import PARTS, step_of
from mpitrain.checkpoint.reading.crew import spare
from mpitrain.checkpoint.reading.nans import refuse_diverged
from mpitrain.checkpoint.reading.opening import open_index
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.reading.verify import read_whole, verify_blocks
from mpitrain.checkpoint.storage.directory import Directory, checkpoints_of_run
from mpitrain.checkpoint.storage.prune import Pruner
from mpitrain.checkpoint.storage.retention import OF_DIRECTORY
from mpitrain.cli.rollback import roll_back
from mpitrain.config import nearest
from mpitrain.errors import CheckpointError, Damaged, Diverged, Unreadable, UsageError

NO_CHECKPOINT = "holds no checkpoint of mt.Checkpoints; Transformers and Lightning write their own"


def main(argv):
    """Run one subcommand; return its exit code: 1 where something is damaged or differs."""
    if not argv or argv[0] in ("-h", "--help"):
        print("usage: mpitrain ckpt COMMAND ...   (see mpitrain ckpt COMMAND -h)")
        for name, command in COMMANDS.items():
            print(f"  {name:<8} {command.__doc__.splitlines()[0]}")
        return 0 if argv else 2
    if argv[0] not in COMMANDS:
        raise UsageError(f"unknown command 'ckpt {argv[0]}'; {nearest(argv[0], COMMANDS)}")
    if importlib.util.find_spec("h5py") is None:
        raise UsageError("checkpoints are HDF5 files, and h5py is not installed: pip install h5py")
    try:
        return COMMANDS[argv[0]](argv[1:])
    except (CheckpointError, OSError) as error:
        print(f"mpitrain ckpt {argv[0]}: {error}", file=sys.stderr)
        return 1


def ls(argv):
    """List the checkpoints of a directory, newest first, and whether they can be opened."""
    arguments = _parser("ls", ls, "directory").parse_args(argv)
    directory = Directory(existing(arguments.directory))
    if not directory.checkpoints():
        print(f"{directory.path!r} {NO_CHECKPOINT}", file=sys.stderr)
        foreign = glob.glob("checkpoint*", root_dir=directory.path)  # a new run is no error
        return 1 if foreign else 0
    print(f"{'step':>10} {'size':>10} {'ranks':>5} {'mode':<8} {'created':<20} "
          "state (sealed = completely written)")
    abandoned = directory.abandoned()
    for step, name in directory.checkpoints():
        marks = ", pinned" * directory.pinned(step) + ", abandoned" * (name in abandoned)
        try:
            index = open_index(directory.file(name))
            with Reader(index) as reader:
                made = (reader.document("provenance") or {}).get("created", "")
            mode = "sharded" if os.path.isdir(index.path) else "shared"
            print(f"{step:>10} {readable(_size(index)):>10} {index.world_size:>5} {mode:<8} "
                  f"{made:<20} sealed{marks}")
        except CheckpointError as error:
            print(f"{step:>10} {'':>10} {'':>5} {'':<8} {'':<20} {_state(error)}{marks}: {error}")
    return 0


def show(argv):
    """Show the parts, tensors and metadata of a checkpoint."""
    parser = _parser("show", show, "checkpoint")
    parser.add_argument("--json", action="store_true", help="print everything as JSON")
    arguments = parser.parse_args(argv)
    index = opened(arguments.checkpoint)
    with Reader(index) as reader:
        documents = {part: reader.document(part) for part in PARTS}
    tensors = {path: [stored.dtype, list(stored.shape), stored.nbytes]
               for path, stored in index.datasets.items() if stored.dtype != "text"}
    if arguments.json:
        json.dump({"path": index.path, "step": index.step, "world_size": index.world_size,
                   "format_version": index.format_version, "tensors": tensors,
                   "documents": {part: document for part, document in documents.items()
                                 if document is not None}}, sys.stdout, indent=1)
        print()
        return 0
    ranks = f"{index.world_size} rank{'s' * (index.world_size > 1)}"
    print(f"{index.path}\nstep {index.step}, saved by {ranks}, format {index.format_version}, "
          f"{readable(_size(index))}")
    for key, value in (documents["provenance"] or {}).items():
        print(f"  {key}: {value}")
    for part in PARTS:
        mine = {path: held for path, held in tensors.items() if path.startswith(f"/{part}/")}
        if mine or documents[part] is not None and part != "provenance":
            print(f"\n{part}: {len(mine)} tensors, "
                  f"{readable(sum(nbytes for _, _, nbytes in mine.values()))}")
        for path, (dtype, shape, _) in mine.items():
            print(f"  {path.removeprefix(f'/{part}/'):<50} {dtype:<10} {tuple(shape)}")
        if part not in ("model", "optimizer", "provenance") and documents[part] is not None:
            print(f"  {json.dumps(documents[part])[:500]}")
    return 0


def verify(argv):
    """Check the metadata of checkpoints, or with --full every byte; exit code 1 if one fails."""
    parser = _parser("verify", verify, "checkpoint", nargs="+")
    parser.add_argument("--full", action="store_true",
                        help="also read all data, bypassing the page cache, and look for NaN")
    arguments = parser.parse_args(argv)
    damaged = 0
    for path in arguments.checkpoint:
        for one in _each(existing(path)):
            try:
                if arguments.full:
                    index, nan = read_whole(one)
                    refuse_diverged(index, nan)
                    remark = f"; {divergence.describe(nan)}, which is not trained" if nan else ""
                    print(f"{one}: every byte agrees{remark}")
                else:
                    open_index(one)
                    print(f"{one}: sealed; the data was not read, use --full to check it")
            except CheckpointError as error:
                damaged += 1
                print(f"{one}: {_state(error)}: {error}")
    return 1 if damaged else 0


def diff(argv):
    """Compare two checkpoints, tensor by tensor; exit code 1 if they differ."""
    parser = _parser("diff", diff, "a")
    parser.add_argument("b", metavar="CHECKPOINT")
    arguments = parser.parse_args(argv)
    from mpitrain.checkpoint.reading.compare import differences

    found = 0
    for line in differences(opened(arguments.a), opened(arguments.b)):
        print(line)
        found += 1
    print(f"{found} differences" if found else "identical except for provenance")
    return 1 if found else 0


def prune(argv):
    """Remove old checkpoints, except the newest --keep, milestones, pins, and two that verify."""
    parser = _parser("prune", prune, "directory")
    parser.add_argument("--keep", type=_positive, metavar="N",
                        help="number of newest checkpoints to keep (default: as its run does)")
    parser.add_argument("--keep-every", type=_positive, metavar="N",
                        help="also keep the steps that are multiples of N")
    parser.add_argument("--dry-run", action="store_true", help="only list what would be removed")
    arguments = parser.parse_args(argv)
    pruner = Pruner(Directory(existing(arguments.directory)), arguments.keep or OF_DIRECTORY,
                    arguments.keep_every)
    newest = next((step for step, _ in pruner.directory.checkpoints()), 0)
    gone = pruner.victims(newest) if arguments.dry_run else pruner.prune(newest)
    for name in gone:
        print(f"{'would remove' if arguments.dry_run else 'removed'} {name}")
    if not gone:
        print("there is nothing to remove")
    return 0


def pin(argv):
    """Protect the checkpoint of a step from pruning; --off removes the protection."""
    parser = _parser("pin", pin, "directory")
    parser.add_argument("step", type=int, metavar="STEP")
    parser.add_argument("--off", action="store_true", help="unpin the checkpoint")
    arguments = parser.parse_args(argv)
    directory = Directory(existing(arguments.directory))
    directory.require(arguments.step)
    directory.pin(arguments.step, not arguments.off)
    print(f"step {arguments.step} is {'no longer ' if arguments.off else ''}pinned")
    return 0


def rollback(argv):
    """Make a run resume from STEP: move its later checkpoints to a subfolder, deleting nothing."""
    parser = _parser("rollback", rollback, "directory")
    parser.add_argument("step", type=int, metavar="STEP")
    arguments = parser.parse_args(argv)
    print(roll_back(existing(arguments.directory), arguments.step))
    return 0


def export(argv):
    """Write the model's tensors as a file of another format: --safetensors OUT or --torch OUT."""
    parser = _parser("export", export, "checkpoint")
    target = parser.add_mutually_exclusive_group(required=True)
    target.add_argument("--safetensors", metavar="OUT",
                        help="a safetensors file; its folder is created")
    target.add_argument("--torch", metavar="OUT",
                        help="a state_dict, for torch.load; its folder is created")
    parser.add_argument("--tied-once", action="store_true",
                        help="write a tied weight only under its first name, for from_pretrained")
    parser.add_argument("--rank", type=int, metavar="R",
                        help="export this rank's model; needed if the ranks' parameters differ")
    arguments = parser.parse_args(argv)
    if arguments.tied_once and arguments.torch:
        raise UsageError("--tied-once applies only to --safetensors; leave it out")
    from mpitrain.checkpoint.reading import convert as conversion

    out = arguments.safetensors or arguments.torch or ""
    if not os.path.basename(out):
        raise UsageError(f"{out!r} names no file; add the file's name, as in 'exported/model.pt'")
    index = verified(arguments.checkpoint)
    with _folder_for(out), _complete_file(out) as partial:
        if arguments.safetensors:
            count = conversion.to_safetensors(index, partial, arguments.tied_once, arguments.rank)
        else:
            count = conversion.to_torch(index, partial, arguments.rank)
    print(f"{out}: {count} tensors of step {index.step}")
    return 0


def convert(argv):
    """Rewrite a checkpoint as if N ranks had saved it, or in the other mode."""
    parser = _parser("convert", convert, "checkpoint")
    parser.add_argument("out", metavar="DIRECTORY", help="directory for the new checkpoint")
    parser.add_argument("--world", type=_positive, metavar="N", help="number of ranks (default: "
                                                                     "unchanged)")
    parser.add_argument("--mode", choices=("shared", "sharded"), default="shared",
                        help="one shared file, or a directory of shards (default: shared)")
    arguments = parser.parse_args(argv)
    from mpitrain.checkpoint.reading import convert as conversion

    index = verified(arguments.checkpoint)
    print(conversion.rewrite(index, arguments.out, arguments.world or index.world_size,
                             arguments.mode))
    return 0


COMMANDS = {command.__name__: command
            for command in (ls, show, verify, diff, prune, pin, rollback, export, convert)}


def opened(path):
    """Return the Index of a CHECKPOINT."""
    path = existing(path)
    damage = None
    for one in _each(path):
        try:
            return open_index(one)
        except Damaged as error:
            damage = damage or error
    raise damage


def verified(path):
    """Return the Index of a CHECKPOINT whose every byte agrees; name any NaN in it.

    In a directory, diverged checkpoints are passed over.
    """
    path, failure = existing(path), None
    for one in _each(path):
        try:
            index = open_index(one)
        except Damaged as error:
            failure = failure or error
            continue
        nan = verify_blocks(index, threads=spare(1))
        try:
            refuse_diverged(index, () if one == path else nan)
        except Diverged as error:
            print(f"skipping a diverged checkpoint: {error}", file=sys.stderr)
            failure = Diverged(f"{path!r} has no sound checkpoint; to use a diverged one, name its "
                               "file")
            continue
        if nan:
            print(f"{index.name} holds {divergence.describe(nan)}", file=sys.stderr)
        Directory(os.path.dirname(index.path)).warn_if_behind(index.step)
        return index
    raise failure


def existing(path):
    """Return `path`, of a run's directory that of its checkpoints; UsageError if there is none."""
    if not os.path.exists(path):
        raise UsageError(f"there is no {path!r}")
    return checkpoints_of_run(path.rstrip("/") or path)


def readable(nbytes):
    """Return bytes as people read them."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if nbytes < 1024 or unit == "GiB":
            return f"{nbytes:.0f} {unit}" if unit == "B" else f"{nbytes:.1f} {unit}"
        nbytes /= 1024


@contextlib.contextmanager
def _folder_for(out):
    """Create the missing folders above the file `out`, and remove them again on a failure."""
    folder = Path(out).parent
    with contextlib.ExitStack() as undo:
        try:
            for path in [*reversed(folder.parents), folder]:
                if not path.exists():
                    path.mkdir(exist_ok=True)
                    undo.callback(_remove_if_empty, path)
                elif not path.is_dir():
                    raise UsageError(f"{out!r} is not written: {str(path)!r} is not a folder")
        except OSError as error:
            raise UsageError(f"{out!r} is not written: the folder {str(path)!r} cannot be "
                             f"created: {error.strerror.lower()}") from None
        yield
        undo.pop_all()


def _remove_if_empty(folder):
    with contextlib.suppress(OSError):
        folder.rmdir()


@contextlib.contextmanager
def _complete_file(out):
    """Yield a temporary path, which is renamed to `out` if the block succeeds."""
    partial = out + ".part"
    try:
        yield partial
        os.replace(partial, out)
    except OSError as error:
        raise CheckpointError(f"{out!r} is not written: {error}") from error
    finally:
        with contextlib.suppress(OSError):
            os.unlink(partial)


def _each(path):
    """Return the checkpoints that a path names, newest first."""
    if step_of(os.path.basename(path)) is not None or not os.path.isdir(path):
        return [path]
    directory = Directory(path)
    found = [directory.file(name) for _, name in directory.checkpoints()]
    if not found:
        raise UsageError(f"{path!r} {NO_CHECKPOINT}")
    return found


def _state(error):
    return {Unreadable: "UNREADABLE", Diverged: "DIVERGED"}.get(type(error), "DAMAGED")


def _size(index):
    return sum(os.path.getsize(path) for path in {*index.files, index.sums[0]})


def _positive(text):
    number = int(text) if text.isdecimal() else 0
    if number < 1:
        raise argparse.ArgumentTypeError("give an integer, at least 1")
    return number


def _parser(name, command, operand, nargs=None):
    parser = argparse.ArgumentParser(prog=f"mpitrain ckpt {name}",
                                     description=command.__doc__.splitlines()[0])
    parser.add_argument(operand, nargs=nargs, metavar=(
        "DIRECTORY" if operand == "directory" else "CHECKPOINT"),
        help="a directory of checkpoints" if operand == "directory" else
        "a checkpoint, or a directory of checkpoints")
    return parser
