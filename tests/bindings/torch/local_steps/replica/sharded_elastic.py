"""The elastic job of test_sharded.py. Arguments: a folder for this run, and the last step.

In a run with the variable JOINER, the machine of that number starts with `gradkv join`, and the others wait for it.
"""

import json
import os
import sys

import torch

from tests.bindings.torch.local_steps.replica.sharded_replicas import (
    Machine,
    flat,
    model,
    own_part,
    start,
    update_teacher,
    warnings_logged,
    with_teacher,
)
from tests.kvstore.conftest import wait_for_snapshot


def moments():
    """This process's part of Adam's state."""
    return [own_part(state["exp_avg"]).flatten().tolist() for state in optimizer.state.values()]


joiner = os.environ.get("JOINER")
machine = Machine(sys.argv[1], int(os.environ.get("MACHINE") or os.environ["DMLC_WORKER_ID"]))
is_joiner = str(machine.number) == joiner
net = machine.wrap(with_teacher(model(machine.number)))
optimizer = torch.optim.Adam(net.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
with warnings_logged() as messages:
    local = start(net, optimizer, sync_every=4)
    local.register_state(optimizer, scheduler)
began, moments_by_step = local.steps, {local.steps: moments()}
teachers = {local.steps: flat(net[0].teacher).tolist()}
while local.steps < int(sys.argv[2]):
    machine.step(net, optimizer, local, scheduler=scheduler)
    moments_by_step[local.steps] = moments()
    teachers[local.steps] = flat(update_teacher(net)).tolist()
    if machine.position == 0:
        wait_for_snapshot(local._link.layout.store)
    if is_joiner:
        machine.signal("joined")
    elif joiner and local.steps == began + 5:
        machine.signal("training")
        machine.wait_for("joined")
local.finish()
result = {"began": began, "moments": moments_by_step, "messages": messages, "schedule": scheduler.last_epoch}
result |= {"weights": flat(net).tolist(), "teachers": teachers}
(machine.folder / f"result{machine.number}.{machine.position}").write_text(json.dumps(result))
machine.leave()
