"""The parts of an FSDP2 model's checkpoint that need no process group."""

from mpitrain.optim.hooks import fsdp_checkpoint


def test_matching_a_pipeline_stage_compares_each_name_a_few_times(monkeypatch):
    comparisons = []

    class Name(str):
        __hash__ = str.__hash__

        def __eq__(self, other):
            comparisons.append(other)
            return super().__eq__(other)

    monkeypatch.setattr(fsdp_checkpoint, "unwrapped_name", Name)
    names = [f"{number}.weight" for number in range(200)]
    record = {"keys": [("moves", name) for name in names], "entries": {}}
    state = {"names": [*names, (record,)], "kept": {"moves": dict.fromkeys(names)}}

    assert fsdp_checkpoint.own_stages(state, names, [2, 0]) == (state, "")
    assert len(comparisons) < 10 * len(names)
