"""Programs that must behave in a workflow as they do in plain asyncio.

Each program reaches steps, signals and children through its argument `world`. A step whose name contains "*" waits
until its gate is opened, and a step whose name contains "!" fails. The script of a program says what happens outside:
each of its commands is a method of `Run` in the test.
"""

# ruff: noqa: ASYNC110, PERF401, RET503, RUF006  these programs are written as users write them

import asyncio
import contextlib
import contextvars
from asyncio import CancelledError, create_task, gather, sleep
from pathlib import Path

PROGRAMS = {}
SCRIPTS = {}


def child(function):
    PROGRAMS[function.__name__] = function
    return function


def behavior(script=""):
    def add(function):
        SCRIPTS[function.__name__] = [command.split() for command in script.split(";") if command]
        return child(function)

    return add


def log(directory: Path, text: str) -> None:
    with (directory / "log").open("a") as file:
        file.write(f"{text}\n")


async def work(directory: Path, name: str) -> str:
    log(directory, f"begin:{name}")
    await sleep(0.001)
    while "*" in name and not (directory / f"gate-{name}").exists():
        await sleep(0.02)
    log(directory, f"end:{name}")
    if "!" in name:
        raise ValueError(name)
    return name


@behavior("see begin:a*; cancel")
async def cancel_finally(world):
    try:
        await world.step("a*")
    finally:
        await world.step("cleanup")


@behavior("see end:a; idle; cancel")
async def cancel_trapped(world):
    try:
        await world.step("a")
        await sleep(9999)
    except CancelledError:
        return "trapped"


@behavior("see end:a; idle; cancel")
async def cancel_trapped_forever_future(world):
    try:
        await world.step("a")
        await asyncio.Future()
    except CancelledError:
        return "trapped"


@behavior("see begin:a*; signal go 1")
async def cancel_step(world):
    task = create_task(world.step("a*"))
    await world.signal("go")
    task.cancel()
    try:
        await task
    except CancelledError:
        return await world.step("after")


@behavior()
async def cancel_unsent(world):
    asyncio.get_running_loop().call_later(0.05, lambda: 1 / 0).cancel()
    tasks = [create_task(world.step("a")), create_task(world.child("kid"))]
    for task in tasks:
        task.cancel()
    await gather(*tasks, return_exceptions=True)
    await sleep(0.1)
    return await world.step("b")


@child
async def kid(world):
    try:
        return await world.step("kid*")
    finally:
        await world.step("kid-cleanup")


@behavior("see begin:kid*; signal go 1")
async def cancel_child(world):
    task = create_task(world.child("kid"))
    await world.signal("go")
    task.cancel()
    try:
        await task
    except CancelledError:
        return await world.step("after")


@child
async def kid_partial(world):
    try:
        await world.step("kid*")
    except CancelledError:
        return "partial"


@behavior("see begin:kid*; signal go 1")
async def cancel_child_returns_value(world):
    task = create_task(world.child("kid_partial"))
    await world.signal("go")
    task.cancel()
    try:
        return await task
    except CancelledError:
        return "canceled"


@child
async def kid_bad_cleanup(world):
    try:
        await world.step("kid*")
    finally:
        await world.step("refund!")


@behavior("see begin:kid*; signal go 1")
async def cancel_child_cleanup_fails(world):
    task = create_task(world.child("kid_bad_cleanup"))
    await world.signal("go")
    task.cancel()
    try:
        return await task
    except CancelledError:
        return "undone"


@child
async def kid_slow_cleanup(world):
    try:
        await world.step("kid*")
    finally:
        await world.step("slow*")


@behavior("see begin:kid*; cancel")
async def cancel_parent(world):
    try:
        await world.child("kid")
    finally:
        await world.step("parent-cleanup")


@behavior("see begin:a*; see begin:kid*; signal go 1; see end:kid-cleanup; signal late 1")
async def cancel_multi(world):
    events = []

    async def one(name, awaitable):
        try:
            await awaitable
            events.append(name + " ok")
        except CancelledError:
            events.append(name + " canceled")

    shielded = create_task(one("shielded", world.signal("late")))
    group = gather(
        one("timer", sleep(999)),
        asyncio.shield(shielded),
        one("step", world.step("a*")),
        one("child", world.child("kid")),
        return_exceptions=True,
    )
    await world.signal("go")
    group.cancel()
    with contextlib.suppress(CancelledError):
        await group
    await shielded
    return sorted(events)


@behavior("see end:late; open a*")
async def shield_from_timeout(world):
    task = create_task(world.step("a*"))
    try:
        await asyncio.wait_for(asyncio.shield(task), 0.05)
    except TimeoutError:
        await world.step("late")
    return await task


@behavior("see begin:debit*; cancel; see note:canceled; open debit*")
async def shield_from_job_cancel(world):
    async def transfer():
        await world.step("debit*")
        await world.step("credit")

    task = create_task(transfer())
    try:
        await asyncio.shield(task)
    except CancelledError:
        world.note("canceled")
        await task
        raise


@behavior()
async def timeout_five_ways(world):
    loop, results = asyncio.get_running_loop(), []
    for how in range(5):
        try:
            if how == 0:
                async with asyncio.timeout(0.05):
                    await world.step("a*")
            elif how == 1:
                async with asyncio.timeout_at(loop.time() + 0.05):
                    await world.step("b*")
            elif how == 2:
                await asyncio.wait_for(world.step("c*"), 0.05)
            else:
                task = create_task(world.step(f"d{how}*"))
                if how == 3:
                    loop.call_later(0.05, task.cancel)
                else:
                    loop.call_at(loop.time() + 0.05, task.cancel)
                await task
        except (TimeoutError, CancelledError) as error:
            results.append(type(error).__name__)
    return results


@behavior()
async def timeout_nested_cleanup(world):
    try:
        async with asyncio.timeout(0.05):
            try:
                async with asyncio.timeout(999):
                    await world.step("a*")
            except TimeoutError:
                return "inner"
            finally:
                await world.step("cleanup")
    except TimeoutError:
        return "outer"


@behavior("see begin:a*; sleep 0.2; open a*")
async def deadline_by_loop_time(world):
    loop = asyncio.get_running_loop()
    end = loop.time() + 0.1
    await world.step("a*")
    return "late" if loop.time() > end else "in time"


@behavior("see end:a; signal move 0.05")
async def updatable_timer(world):
    await world.step("a")
    try:
        async with asyncio.timeout(9999) as limit:
            while True:
                seconds = float(await world.signal("move"))
                limit.reschedule(asyncio.get_running_loop().time() + seconds)
    except TimeoutError:
        return await world.step("woke")


@behavior()
async def sleeps_in_order(world):
    results = []

    async def one(ticks):
        await sleep(ticks / 20)
        results.append(ticks)

    await gather(*map(one, [3, 1, 0, 2]))
    return results


@behavior("see begin:a*; see begin:b*!; open b*!")
async def taskgroup_failure(world):
    async def a():
        try:
            await world.step("a*")
        finally:
            await world.step("undo-a")

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(a())
            group.create_task(world.step("b*!"))
    except* ValueError as error:
        results = list(map(str, error.exceptions))
    await world.step("after")
    return results


@behavior("see begin:a*; see begin:b*; cancel")
async def taskgroup_job_cancel(world):
    async def one(name):
        try:
            await world.step(name + "*")
        finally:
            await world.step("undo1-" + name)
            await world.step("undo2-" + name)

    async with asyncio.TaskGroup() as group:
        group.create_task(one("a"))
        async with asyncio.TaskGroup() as inner:
            inner.create_task(one("b"))


@behavior("see end:caught; open a*")
async def gather_failure_sibling_goes_on(world):
    task = create_task(world.step("a*"))
    try:
        await gather(task, world.step("b!"))
    except ValueError:
        await world.step("caught")
    return await task


@behavior()
async def gather_return_exceptions(world):
    return list(map(repr, await gather(world.step("a"), world.step("b!"), world.step("c!"), return_exceptions=True)))


@behavior("see end:caught; open b*!; see end:b*!; idle; signal go 1")
async def gather_two_failures_caught(world):
    try:
        await gather(world.step("a!"), world.step("b*!"))
    except ValueError:
        await world.step("caught")
    return await world.signal("go")


@behavior("see end:won; open b*!; see end:b*!; idle; signal go 1")
async def race_loser_fails_then_canceled(world):
    done, rest = await asyncio.wait(
        [create_task(world.step("a")), create_task(world.step("b*!"))], return_when="FIRST_COMPLETED"
    )
    await world.step("won")
    await world.signal("go")
    for task in rest:
        task.cancel()
    return done.pop().result()


@behavior("see begin:a*; see begin:b*; open b*")
async def race_cancel_loser(world):
    done, rest = await asyncio.wait(
        [create_task(world.step("a*")), create_task(world.step("b*"))], return_when="FIRST_COMPLETED"
    )
    for task in rest:
        task.cancel()
    return done.pop().result()


@behavior("see begin:a*; see begin:b*; open b*")
async def race_cancel_loser_handles(world):
    done, rest = await asyncio.wait([world.handle("a*"), world.handle("b*")], return_when="FIRST_COMPLETED")
    for task in rest:
        task.cancel()
    return done.pop().result()


@behavior("see end:seen; open a*")
async def wait_first_exception_and_timeout(world):
    failed, pending = await asyncio.wait([world.handle("a*"), world.handle("b!")], return_when="FIRST_EXCEPTION")
    in_time, still_pending = await asyncio.wait(pending, timeout=0.05)
    await world.step("seen")
    late, _ = await asyncio.wait(still_pending)
    return [repr(failed.pop().exception()), len(in_time), late.pop().result()]


@behavior("see begin:c*; open c*; see end:got-c; open a*; see end:got-a; open b*")
async def as_completed_order(world):
    return [
        await world.step("got-" + (await task)[0])
        for task in asyncio.as_completed([world.step(name + "*") for name in "abc"])
    ]


@behavior()
async def as_completed_generator(world):
    steps = map(world.step, "ab")  # Python 3.11 mistakes a real generator for a coroutine
    return sorted([await task for task in asyncio.as_completed(steps)])


@behavior("see end:z; signal go 1")
async def wait_on_gathers(world):
    groups = [gather(world.step(name)) for name in "abcd"]
    done, _ = await asyncio.wait(groups)
    for group in done:
        await world.step("got-" + group.result()[0])
    await world.step("z")
    await world.signal("go")


@behavior("see begin:c*!; open c*!")
async def saga_exit_stack(world):
    async with contextlib.AsyncExitStack() as stack:
        for name in ["a", "b", "c*!"]:
            await world.step(name)
            stack.push_async_callback(world.step, "undo-" + name)
        stack.pop_all()


@behavior("see begin:c*; cancel")
async def saga_canceled(world):
    async with contextlib.AsyncExitStack() as stack:
        for name in ["a", "b", "c*"]:
            await world.step(name)
            stack.push_async_callback(world.step, "undo-" + name)


@behavior("see begin:use*; cancel")
async def context_manager_canceled(world):
    @contextlib.asynccontextmanager
    async def machine():
        await world.step("create")
        try:
            yield
        finally:
            await world.step("destroy")

    async with machine():
        await world.step("use*")


@behavior("see end:a; signal go 1")
async def generator_with_finally(world):
    async def pages():
        try:
            yield await world.step("a")
            yield await world.signal("go")
        finally:
            await world.step("close")

    return [page async for page in pages()]


@behavior()
async def generator_left_by_break(world):
    closed = []

    async def pages():
        try:
            yield await world.step("a")
            yield await world.step("b")
        finally:
            closed.append(True)
            await world.step("close")

    async for _ in pages():
        break
    await sleep(0.1)
    return list(closed)


@behavior()
async def semaphore_and_lock(world):
    results = []
    for k, guard in enumerate([asyncio.Lock(), asyncio.Semaphore(2)]):
        now = peak = 0

        async def one(i, k=k, guard=guard):
            nonlocal now, peak
            async with guard:
                now += 1
                peak = max(peak, now)
                await world.step(f"s{k}{i}")
                now -= 1

        await gather(*map(one, range(3)))
        results.append(peak)
    return results


@behavior("see end:gave-up; open a*")
async def lock_timeout(world):
    lock = asyncio.Lock()

    async def one():
        try:
            await asyncio.wait_for(lock.acquire(), 0.05)
        except TimeoutError:
            return await world.step("gave-up")
        try:
            return await world.step("a*")
        finally:
            lock.release()

    return list(await gather(one(), one()))


@behavior()
async def queue_workers(world):
    queue, results = asyncio.Queue(1), []

    async def worker():
        while True:
            results.append(await world.step(await queue.get()))
            queue.task_done()

    workers = [create_task(worker()) for _ in range(2)]
    for name in "abcd":
        await queue.put(name)
    await queue.join()
    for task in workers:
        task.cancel()
    return sorted(results)


@behavior("see begin:a*; signal add 1; signal add 2; signal add 3; signal exit 0; open a*")
async def signals_then_exit(world):
    await world.step("a*")
    got = []

    async def listen():
        while True:
            got.append(await world.signal("add"))

    create_task(listen())
    await world.signal("exit")
    return got


@behavior("see begin:a*; signal veto 1; see note:vetoed; open a*")
async def signal_sets_flag_during_step(world):
    flag = []

    async def listen():
        flag.append(await world.signal("veto"))
        world.note("vetoed")

    create_task(listen())
    await world.step("a*")
    return flag


@behavior("see end:remind1; signal ok 1")
async def approval_with_reminders(world):
    for i in range(3):
        try:
            return await asyncio.wait_for(world.signal("ok"), 0.05 if i < 2 else 999)
        except TimeoutError:
            await world.step(f"remind{i}")


@behavior("ask add 1; ask add 2; ask add x; signal exit 0")
async def updates_with_lock(world):
    lock, total = asyncio.Lock(), 0

    async def handle(request):
        nonlocal total
        if not request.value.isdigit():
            request.reply("rejected")
            return
        async with lock:
            await world.step("add" + request.value)
            total += int(request.value)
            request.reply(total)

    async with asyncio.TaskGroup() as group:

        async def listen():
            while True:
                group.create_task(handle(await world.request("add")))

        task = group.create_task(listen())
        await world.signal("exit")
        task.cancel()
    return total


@behavior("signal m 1; signal m 2; signal m 3; see end:m3; signal m 4; signal m 5; signal m 6")
async def continue_as_new_keeps_signals(world):
    got = list(world.state)
    for _ in range(2):
        got.append(await world.step("m" + await world.signal("m")))
    return got if len(got) == 6 else await world.again(got)


@behavior("signal m 1; signal m 2; signal m 3; see end:m3; signal m 4")
async def continue_as_new_with_listener(world):
    got, waiting = world.state or ([], [])
    ready = asyncio.Event()

    async def listen():
        while True:
            waiting.append(await world.signal("m"))
            ready.set()

    task = create_task(listen())
    if not waiting:
        await ready.wait()
    got.append(await world.step("m" + waiting.pop(0)))
    task.cancel()
    return got if len(got) == 4 else await world.again([got, waiting])


VAR = contextvars.ContextVar("v")


@behavior()
async def context_variables(world):
    async def one(name):
        VAR.set(name)
        await world.step(name)
        await sleep(0.05)
        return VAR.get()

    return list(await gather(one("a"), one("b")))
