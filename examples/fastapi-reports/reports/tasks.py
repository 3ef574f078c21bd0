import asyncio
import time
from dataclasses import dataclass

import tiflow

per_host = tiflow.Limit("per-host", concurrency=2, key="host")


@dataclass
class Report:
    connect_ms: dict[str, float]
    unreachable: list[str]


@tiflow.task(calls_per_worker=100, retries=2, retry_on=OSError, backoff="200ms", timeout="30s", limit=per_host)
async def probe(host: str, port: int) -> float:
    """Return the time it takes to connect, in milliseconds."""
    began = time.monotonic()
    _, writer = await asyncio.open_connection(host, port)
    writer.close()
    await writer.wait_closed()
    return round((time.monotonic() - began) * 1_000, 1)


@tiflow.workflow
def availability(servers: list[tuple[str, int]]) -> Report:
    probes = {f"{host}:{port}": probe.submit(host, port) for host, port in servers}
    report = Report({}, [])
    for server, future in probes.items():
        if future.exception() is None:
            report.connect_ms[server] = future.result()
        else:
            report.unreachable.append(server)
    return report
