"""Orders whose receipts start through the outbox."""

import os
import sys
import time

import sqlalchemy
from soak_record import stay_alive
from sqlalchemy.orm import Session

import tiflow.sqlalchemy

# A frozen executor may hold the lock of the database.
engine = sqlalchemy.create_engine(f"sqlite:///{os.environ['SOAK_RECORD']}.sqlite3", connect_args={"timeout": 60})
metadata = sqlalchemy.MetaData()
outbox = tiflow.sqlalchemy.Outbox(engine, metadata, key="the key of the soak")


@tiflow.task(retries=-1, backoff_max="2s", keep="1d")
def receipt(number):
    return number, stay_alive("receipt", 0.1, detail=number)


@tiflow.task
def hold(seconds):
    time.sleep(seconds)


def serve():
    """Stand in for a web server. Each line of the input is an order, and each line of the output is a job id."""
    metadata.create_all(engine)
    print("ready", flush=True)
    for line in sys.stdin:
        number, ending = line.split()
        with Session(engine) as session:
            job_id = outbox.start(session, receipt, int(number))
            if ending == "commit":
                session.commit()
        print(job_id, flush=True)
