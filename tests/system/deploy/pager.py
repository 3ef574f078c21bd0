"""Receives the alerts of a cluster, and compares them with the problems that a test has caused.

A problem is named by the first words of its text, such as "master 10.0.0.11:10240 is down".
"""

import json
import re
import time

from tests.support.cluster import eventually
from tests.system.deploy.machines import Machine

#: A new leader announces an end after three minutes, and may then have to wait for its turn.
WITHIN_S = 300
PORT = 8001
RECEIVER = f"""
import http.server

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open("/marks/alerts", "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])) + b"\\n")
        self.send_response(200)
        self.end_headers()

http.server.HTTPServer(("", {PORT}), Handler).serve_forever()
"""
END = re.compile(r"(?:Ended|No longer watched, because the executor has not returned): (.*)")


class Pager:
    """Each of its waits fails at once on a false alarm, a repeated alarm, or the end of an unannounced problem."""

    def __init__(self, machine: Machine) -> None:
        self.url = f"json://{machine.address}:{PORT}"
        self._file = machine.marks / "alerts"
        self._file.touch()
        self._read_count = 0
        self._possible: set[str] = set()  #: the problems that exist, and have not been announced
        self._open: set[str] = set()  #: the problems that have been announced, but whose ends have not
        machine.write("/marks/receiver.py", RECEIVER)
        machine.shell("systemd-run python3 /marks/receiver.py")

    def allow(self, *problems: str) -> None:
        """Accept an alarm for problems that exist, but may be over before they are due to be announced."""
        self._possible.update(problems)

    def wait_for(self, *problems: str) -> None:
        self.allow(*problems)
        eventually(lambda: self._read() >= set(problems), WITHIN_S, every_s=1, retry=())

    def wait_for_ends(self) -> None:
        """Wait until every announced problem has ended. From then on, any alarm is false."""
        eventually(lambda: not self._read(), WITHIN_S, every_s=1, retry=())
        self._possible.clear()

    def _read(self) -> set[str]:
        """Check the new messages, and return the open problems."""
        *lines, _ = self._file.read_text().split("\n")  # the last line is empty or still being written
        for line in lines[self._read_count :]:
            self._read_count += 1
            message = json.loads(line)
            print(time.strftime("%X"), message["title"], message["message"], sep="\n")
            for paragraph in message["message"].split("\n\n"):
                self._note(paragraph)
        return self._open

    def _note(self, paragraph: str) -> None:
        ends = END.findall(paragraph)
        for text in ends:
            problem = _find(text, self._open)
            assert problem, f"the end of a problem that is not open: {text}"
            self._open.remove(problem)
        if not ends:
            problem = _find(paragraph, self._possible)
            assert problem, f"a false or repeated alarm: {paragraph}"
            self._possible.remove(problem)
            self._open.add(problem)


def _find(text: str, problems: set[str]) -> str | None:
    return next(filter(text.startswith, problems), None)
