"""An asyncio HTTP server whose slow work runs on a cluster. Needs `pip install aiohttp`.

python examples/http_server.py 8080
curl http://127.0.0.1:8080/primes/1000000
"""

import math
import sys

from aiohttp import web

import tiflow


@tiflow.task(timeout="10s")
def count_primes(below):
    return sum(all(n % d for d in range(2, math.isqrt(n) + 1)) for n in range(2, below))


async def primes(request):
    try:
        count = await count_primes.submit(int(request.match_info["below"]))  # other requests are served meanwhile
    except (tiflow.TaskFailed, tiflow.Canceled, tiflow.errors.Unavailable) as error:
        raise web.HTTPServiceUnavailable(text=str(error)) from error
    return web.json_response({"primes": count})


app = web.Application()
app.router.add_get(r"/primes/{below:\d{1,9}}", primes)

with tiflow.connect():
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]) if sys.argv[1:] else 8080)
