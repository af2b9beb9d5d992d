"""Runs many cases in one launch, because the imports take longer than they do.

Each rank of the program prints `passed: CASE` after a case. A failure ends the launch, and the
cases after it get a new one, so that each is reported by itself.
"""


class SharedLaunch:
    """`start(cases)` runs the cases on `ranks` ranks, and returns a CompletedProcess."""

    def __init__(self, ranks, cases, start):
        self.ranks, self.cases, self.start, self.results = ranks, list(cases), start, {}

    def check(self, case):
        """Assert that the case has passed on every rank. The last one also needs a clean exit."""
        if case not in self.results:
            cases = self.cases[self.cases.index(case) :]
            ended = self.start(cases)
            for name in cases:
                passed = ended.stdout.count(f"passed: {name}\n") == self.ranks
                self.results[name] = passed and not (name == cases[-1] and ended.returncode), ended
                if not passed:
                    break
        passed, ended = self.results[case]
        assert passed, f"exit code {ended.returncode}\n{ended.stdout}\n{ended.stderr}"
        return ended


def is_skipped(item):
    return any(mark.args[0] for mark in item.iter_markers("skipif"))


def selected(request, cases):
    """Return those of `cases` that pytest will run, as a test's parameter `case`."""
    items = [item for item in request.session.items if item.path == request.path]
    items = [item for item in items if not is_skipped(item)]
    names = {item.callspec.params.get("case") for item in items if hasattr(item, "callspec")}
    return [case for case in cases if case in names]
