"""What only the schedules `priority` and `dear` need: updates that go on after `step()` returns.

replicated     every rank updates everything, bucket by bucket as the means arrive (`priority`)
sharded        every rank updates its `shards`, and the parameters are gathered (`dear`)
lasting        what these two share; `twin` clones the optimizer for each update
checked        uses them only while the optimizer passes the trial of `shardability`
keepers        own the mean gradients, for which p.grad holds `stand_ins`
awaited        makes any use of a parameter wait for its update; `state` does so for the state
touched        reports such a use in debug mode
"""
