"""The faults of machines, clocks and the network."""

CALM_MS = 2_500  #: without a calm beginning, few attempts would run for long enough to get a long lease


class Faults:
    def __init__(self, world, masters, executors):
        self.world, self.rng = world, world.rng
        self.masters, self.executors = masters, executors

    def step(self):
        weather = self.world.weather
        if weather.has_long_leases and self.world.now_ms < CALM_MS:
            return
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
        (master,) = self.rng.choices(self.masters.members, (8, 1, 1))  # with one wrong clock, timers must stay exact
        self.masters.set_clock(master, self.rng.choice((0, -700, 700, -20_000, 3_600_000)))

    def outage(self):
        """Stop all masters for longer than a minute. A clock may stop or jump, and a master may return late."""
        masters, duration_ms = self.masters, self.rng.choice((70_000, 130_000))
        wrong, right, late = masters.members
        masters.elect(self.rng.choice((wrong, right)), duration_ms)
        if self.world.chance(0.5):
            masters.set_clock(wrong, self.rng.choice((wrong.skew_ms - duration_ms, 3_600_000)))
        silence_ms = duration_ms + self.rng.choice((0, 1_000))
        late.silent_until_ms = self.world.now_ms + silence_ms
        self.world.after(silence_ms, masters.compare_clocks)
        self.world.advance(duration_ms)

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
        if self.world.weather.has_long_leases:
            executor.unreachable_until_ms += self.rng.choice((0, 3_000))
        executor.disconnect()

    def disconnect(self):
        self.rng.choice(self.executors).disconnect()
