"""Diagnoses a cluster: `facts` gathers data, `checks` evaluates it, and `bundle` packs it for a bug report."""

import sys
from collections.abc import Iterable

from tiflow.base.systems import require_linux
from tiflow.client.doctor.checks import judge
from tiflow.client.doctor.facts import Facts, gather
from tiflow.client.doctor.machine import inspect_machine
from tiflow.rpc.to_masters import MasterChannel
from tiflow.views.diagnosis import FAIL, Diagnosis


def diagnose(masters: MasterChannel | str, data_dir: str = "", bundle: str = "") -> Diagnosis:
    """See `Admin.diagnose`. If no client could be created, `masters` is the error message instead."""
    if data_dir:
        require_linux("the check of a data directory", "run it on the machine of the master or executor")
    facts = Facts(client_error=masters) if isinstance(masters, str) else gather(masters)
    if data_dir or (sys.platform == "linux" and not any(contact.has_answered for contact in facts.contacts)):
        facts.machine = inspect_machine(data_dir)
    findings = judge(facts)
    missing: Iterable[str] = ()
    if bundle:
        from tiflow.client.doctor.bundle import write_bundle

        missing = write_bundle(bundle, None if isinstance(masters, str) else masters, facts, findings)
    return Diagnosis(all(one.status != FAIL for one in findings), findings, tuple(missing))
