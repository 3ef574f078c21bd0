"""What the role `viewer` does not see. tests/system/security checks the same through the interfaces."""

from tiflow.master.auth.redaction import shown_steps
from tiflow.security.principal import Principal
from tiflow.spec.steps import CALL, RecordedStep, StepPage, StepSpec


def test_a_viewer_gets_no_digest_that_could_confirm_a_guessed_argument():
    page = StepPage((RecordedStep(StepSpec(1, CALL, digest=7, argument_digests=b"abcd"), 1, 0, 1),))

    assert shown_steps(page, Principal("user", "ada", "viewer")).steps[0].spec == StepSpec(1, CALL)
    assert shown_steps(page, Principal("user", "ada", "submitter")) == page
