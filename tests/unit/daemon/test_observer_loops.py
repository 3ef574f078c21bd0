"""A loop that only observes logs its errors and goes on, so that it never stops a master or an executor."""

import asyncio
from collections.abc import Coroutine
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from structlog.testing import capture_logs

from tiflow.exec.run import usage_sampler
from tiflow.master.server import metrics
from tiflow.security import certificate_expiry

TWO_BUGS_AND_THE_END = (KeyError("a bug"), KeyError("a bug"), asyncio.CancelledError)


async def check_goes_on(loop: Coroutine[Any, Any, None]) -> None:
    with capture_logs() as logs, pytest.raises(asyncio.CancelledError):
        await loop
    assert [line["event"] for line in logs].count("metrics_failed") == 2


async def test_a_master_goes_on_if_it_cannot_index_a_job(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(metrics, "QUEUES_INTERVAL_S", 0.0)
    context = Mock()
    context.config.executor_groups = {}
    context.machine.on_restored = []
    context.machine.state.index.open_steps = {}
    context.job_index.catch_up = AsyncMock(side_effect=TWO_BUGS_AND_THE_END)

    await check_goes_on(metrics.MasterMonitoring(context, Mock())._sample_queues())


async def test_a_process_goes_on_if_it_cannot_check_its_certificate(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(certificate_expiry, "CHECK_S", 0.0)

    await check_goes_on(certificate_expiry.warn(Mock(expires_soon=Mock(side_effect=TWO_BUGS_AND_THE_END))))


async def test_an_executor_goes_on_if_it_cannot_measure_its_usage(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(usage_sampler, "SAMPLE_S", 0.0)
    context = Mock()
    context.agent.report_queue.totals = {}
    context.usage.newest = None
    runner = Mock(drivers=Mock(running_tasks=Mock(side_effect=TWO_BUGS_AND_THE_END)))

    await check_goes_on(usage_sampler.Sampler(context, runner).run())
