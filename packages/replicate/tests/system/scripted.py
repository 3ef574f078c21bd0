"""A job type with the status and the routes of `replicate`, without databases. Tests set what it reports."""

import asyncio
import json
from typing import Any

from tiflow.framework import Final, JobMaster, Request, Response

#: the settings of an executor that runs this in place of the real job type
AS_REPLICATE = {"job-types": {"replicate": "packages.replicate.tests.system.scripted:Scripted"}}
#: clients check the config with the real job type
CONFIG = {
    "name": "shop",
    "target-database": {"port": 1, "user": "u"},
    "mysql-instances": [{"source-id": "a", "from": {"port": 2, "user": "u", "password": "hunter2"}}],
}
STOPPED = "Source a has stopped at a statement that it cannot follow:\nDROP TABLE t"
TABLE = {"source": "a", "table": "shop.orders", "target": "copy.orders", "state": "copying"}
STATE = {
    "status": {
        "summary": "copying 1 table",
        "progress": {"done": 250, "total": 1_000, "unit": "rows", "label": "copying", "left_s": 12},
        "waiting": [STOPPED],
        "can_skip": True,
        "phase": "following",
        "lag_s": 2.5,
        "rows_per_s": 5_200.0,
        "warnings": ["table shop.log has no primary key"],
        "sources": {"a": {"position": "0-1-77", "lag_s": 2.5, "rows_per_s": 5_200.0, "tables": 1}},
        "last_error": {"time": 1e9, "source": "a", "table": "shop.orders", "key": "id = 7", "message": "duplicate"},
    },
    "tables": [TABLE | {"rows_copied": 250, "rows_estimated": 1_000, "rows_repaired": 0}],
}
COUNTS = {"rows": 1_000, "different": 3, "repaired": 0}
CHECKED = {"number": 1, "state": "done", "repair": False, **COUNTS} | {
    "tables": [
        {"table": "shop.orders", **COUNTS, "keys": ["id = 7: missing"], "skipped": ""},
        {"table": "shop.log", "skipped": "it has no primary key"},
    ]
}


class Scripted(JobMaster):
    async def on_start(self) -> None:
        self.state = await self.load("state") or {"status": {}, "tables": [], "check": None, "posts": []}
        self.route("POST", "/set", self._set)
        self.route("GET", "/posts", lambda _: self._get(self.state["posts"]))
        self.route("GET", "/status", lambda _: self._get(self.state["status"]))
        self.route("GET", "/tables", lambda _: self._get({"tables": self.state["tables"]}))
        self.route("GET", "/check", lambda _: self._get(self.state["check"] or Response(404)))
        self.route("POST", "/check", self._check)
        self.route("POST", "/skip", self._skip)
        self.route("POST", "/resync", self._check)

    async def run(self) -> None:
        while not (end := self.state.get("end")):
            self.report(self.state["status"])
            await asyncio.sleep(0.1)
        if end is not True:
            raise Final(end)

    async def _get(self, value: Any) -> Any:
        return value

    async def _change(self, **changes: Any) -> None:
        await self.save("state", self.state | changes)
        self.state |= changes

    async def _set(self, request: Request) -> None:
        await self._change(**json.loads(request.body))

    async def _check(self, request: Request) -> dict[str, int]:
        body, number = json.loads(request.body), len(self.state["posts"]) + 1
        await self._change(check={"number": number, "state": "running", **body}, posts=[*self.state["posts"], body])
        return {"number": number}

    async def _skip(self, request: Request) -> dict[str, str]:
        if not self.state["status"].get("waiting"):
            raise ValueError("no source has stopped")
        await self._change(posts=[*self.state["posts"], json.loads(request.body)])
        if self.state.get("hangs"):
            await asyncio.Event().wait()
        return {"source": "a", "skipped": "DROP TABLE t"}
