"""Write one script per scheduler into jobs/rendered/, and jobs/slurm/train.sbatch.

    python jobs/render.py

A test compares them, so that a change of a template shows what it does to the scripts.
"""

from pathlib import Path

from mpitrain.cli.submit import plan, render
from mpitrain.cli.submit.main import read, site_file

JOBS = Path(__file__).resolve().parent
EXAMPLE = JOBS / "train_text.toml"
PLAIN = "slurm/train.sbatch"      # the one to be edited by hand
KEPT = (PLAIN, "rendered/train-generic-infiniband.sbatch", "rendered/train-generic-pbs.pbs",
        "rendered/train-generic-lsf.lsf", "rendered/train-local.sh")


def scripts():
    """Return {path below jobs/: text} of every site and template, all of which tests check."""
    found = {PLAIN: text("generic-infiniband", script=f"jobs/{PLAIN}")}
    for path in sorted((JOBS / "sites").glob("*.toml")):
        end = plan.TEMPLATES[read(path)["scheduler"]][1]
        found[f"rendered/train-{path.stem}{end}"] = text(path.stem)
    for kind in plan.KINDS:
        if kind != "train":
            found[f"rendered/{kind}-generic-infiniband.sbatch"] = text("generic-infiniband", kind)
    found["rendered/chain-generic-pbs.pbs"] = text("generic-pbs", "chain")
    found["rendered/explained-generic-infiniband.sbatch"] = text("generic-infiniband", explain=True)
    return found


def text(site, kind="train", script="", explain=False):
    """Return the script of the example for 2 nodes and 4 hours."""
    profile = plan.made(plan.Site, read(site_file(JOBS, site)), site)
    run = plan.made(plan.Run, read(EXAMPLE), EXAMPLE.name)
    template, values = plan.values(run, profile, site, 2, "4:00:00", kind, script or "SCRIPT")
    return render.render(JOBS, template, values, explain)


if __name__ == "__main__":
    (JOBS / "rendered").mkdir(exist_ok=True)
    for name, content in scripts().items():
        if name in KEPT:
            (JOBS / name).write_text(content)
