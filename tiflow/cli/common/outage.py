"""What commands do without a leader: they say why they wait, and with --stale they read the copy of a master."""

from contextlib import suppress
from typing import TYPE_CHECKING

from tiflow.cli.common.options import given
from tiflow.cli.common.output import echo, when
from tiflow.errors import TiflowError, Unavailable

if TYPE_CHECKING:
    from tiflow.client.client import Client
    from tiflow.views.overview import ClusterOverview

DIAGNOSIS_S = 2.0


def explain_outages(client: "Client", has_stale: bool) -> None:
    """Make calls name the cause: once on stderr while they wait, and in their error."""
    masters, is_told = client._masters, given().quiet or given().watch

    def why() -> str:
        from tiflow.rpc.api import RaftStatus
        from tiflow.rpc.race import race
        from tiflow.views.health import diagnose, leader_of

        with suppress(TiflowError):
            found = race(masters, RaftStatus(all=True), lambda found: leader_of(found) is not None, DIAGNOSIS_S)
            if leader_of(found) is None:
                return diagnose(found) + "; --stale shows the last known state" * has_stale
        return ""

    def tell() -> None:
        nonlocal is_told
        if not is_told:
            is_told = True
            if cause := why():
                echo(f"waiting for a leader: {cause}", err=True)

    masters.on_slow, masters.why_unavailable = tell, why


def allow_stale(client: "Client") -> None:
    """If there is no leader, let one master answer the reads of this command, and warn. Raises Unavailable."""
    overview, masters = client.admin.overview(), client._masters
    masters.stale_address, given().is_stale = masters.preferred if overview.stale else "", overview.stale
    if overview.stale:
        if not (at_ms := known_at_ms(overview)):
            raise Unavailable(
                f"--stale: master {overview.answered_by} has not heard from a leader since it started; "
                "see `tiflow status`"
            )
        echo(f"warning: no leader; last known state, from {overview.answered_by}, as of {when(at_ms)}", err=True)


def known_at_ms(overview: "ClusterOverview") -> int | None:
    """Return when the copy of a master was last current; None if it has none."""
    if not overview.revision:
        return None
    return overview.changed_at_ms if overview.age_ms is None else overview.now_ms - overview.age_ms
