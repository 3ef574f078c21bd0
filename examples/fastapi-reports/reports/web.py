from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, Field

import tiflow
from reports.tasks import availability

app = FastAPI()


class Wanted(BaseModel):
    servers: list[tuple[str, int]] = Field(min_length=1, max_length=1_000)


@app.post("/reports", status_code=202)
async def start_report(wanted: Wanted):
    job = await availability.astart(wanted.servers)
    return {"id": job.id}


@app.get("/reports/{id}")
async def show_report(id: str):
    try:
        job = await tiflow.ajob(id)
    except (tiflow.NotFound, tiflow.errors.InvalidArgument):
        raise HTTPException(404) from None
    info = await job.ainfo()
    if not info.function.endswith("availability"):  # visitors must not read other jobs
        raise HTTPException(404)
    if info.state != "succeeded":
        return {"state": info.state}
    return {"state": info.state, "report": await job}
