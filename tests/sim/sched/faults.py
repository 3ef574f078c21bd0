"""The faults of machines, clocks and the network."""


class Faults:
    def __init__(self, world, masters, executors):
        self.world, self.rng = world, world.rng
        self.masters, self.executors = masters, executors

    def step(self):
        weather = self.world.weather
        if weather.faults and self.world.chance(weather.fault_rate):
            fault = self.rng.choice(weather.faults)
            self.world.note(fault)
            getattr(self, fault)()

    def elect(self):
        self.masters.elect(self.rng.choice(self.masters.members), gap_ms=self.rng.choice((0, 100, 300, 1_500)))

    def restart_master(self):
        followers = [master for master in self.masters.members if master is not self.masters.leading]
        self.masters.restart(self.rng.choice(followers))

    def take_snapshot(self):
        self.masters.take_snapshot(self.rng.choice(self.masters.members))

    def jump_clock(self):
        self.rng.choice(self.masters.members).skew_ms = self.rng.choice((0, -700, 700, -20_000, 3_600_000))
        self.masters.wake()

    def delay_chores(self):
        self.masters.backlog = {"CHORE_WRITES_MIN": 0, "CHORE_WRITES_PER_WRITE": 0}
        self.masters.backlog_until_ms = self.world.now_ms + self.rng.choice((300, 3_000))

    def delay_timers(self):
        self.masters.backlog = {"TIMERS_MAX": 0}
        self.masters.backlog_until_ms = self.world.now_ms + self.rng.choice((300, 3_000))

    def crash(self):
        executor = self.rng.choice(self.executors)
        executor.unreachable_until_ms = self.world.now_ms + self.rng.choice((0, 0, 2_000))
        executor.restart()

    def partition(self):
        executor = self.rng.choice(self.executors)
        executor.unreachable_until_ms = self.world.now_ms + self.rng.choice((500, 1_100, 3_000))
        executor.disconnect()

    def disconnect(self):
        self.rng.choice(self.executors).disconnect()
