"""The grid of a group shows the state of each task, whatever has happened to its job."""

import sys

import pytest
from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test

from tests.unit.sched import test_machine
from tiflow.sched.apply.machine import Machine
from tiflow.sched.query.grid import RETRY, chunks_of, grid
from tiflow.sched.query.tasks import task_states
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Group, TaskState


def expected_digits(state: State, group: Group) -> str:
    retries = state.retries.get((group.uid, group.name), {}).values()
    again = {index for row in retries for index in range(row.index, row.stop)}
    tasks = task_states(state, group, 0, group.count)
    return "".join(str(RETRY if task.start in again else list(TaskState).index(task.state)) for task in tasks)


class Commands(test_machine.MachineTest):
    state_is_consistent = None  # slow, and not the subject here

    def teardown(self) -> None:
        machine = Machine()
        for entry in self.log:
            machine.apply(entry)
            state = machine.state
            for group in state.groups.values():
                cells = b"".join(grid(state, group, chunks_of(0, group.count)))
                assert cells[::-1].hex()[::-1][: group.count] == expected_digits(state, group)


@pytest.mark.tier(2)
def test_the_grid_equals_the_states_of_the_tasks_after_each_command(monkeypatch: pytest.MonkeyPatch):
    for name, module in list(sys.modules.items()):
        if name.startswith("tiflow.") and "CHUNK_TASKS" in vars(module):
            monkeypatch.setattr(module, "CHUNK_TASKS", 6)  # the largest groups have two chunks
    monkeypatch.setattr("tiflow.sched.apply.tasks._CHUNK_MASK", 0b111111)
    examples = test_machine.EXAMPLES or 25
    run_state_machine_as_test(Commands, settings=settings(test_machine.TestMachine.settings, max_examples=examples))
