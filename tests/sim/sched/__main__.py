"""Run schedules of the scheduler, with the options of tests.sim.raft."""

from tests.sim.raft.__main__ import main

if __name__ == "__main__":
    main(obj="sched")
