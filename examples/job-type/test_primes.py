from primes import Primes

from tiflow import testing


def test_the_result_is_right_after_a_crash_and_with_more_workers():
    async def scenario():
        async with testing.Job(Primes, {"below": 10_000}) as job:
            await job.until(lambda: "worker-0" in job.workers and job.worker("worker-0").status)
            job.kill("worker-0")
            await job.update({"below": 10_000, "workers": 3})
            assert await job.result() == 1_229

    testing.run(scenario())
